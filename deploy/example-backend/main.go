// Backend serves the keys of libsignal apps, and moves their one-time prekeys from PostgreSQL
// to Oncekey while it does so. The guide is docs/build/migration.md.
package main

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"strconv"
	"strings"
	"time"
)

func main() {
	if err := run(context.Background(), os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, args []string) error {
	nodes, backendKey := os.Getenv("ONCEKEY_ENDPOINTS"), os.Getenv("ONCEKEY_BACKEND_KEY")
	if nodes == "" || backendKey == "" {
		return errors.New("set ONCEKEY_ENDPOINTS and ONCEKEY_BACKEND_KEY")
	}
	db, err := sql.Open("postgres", "") // The driver reads PGHOST and the other variables of psql.
	if err != nil {
		return err
	}
	defer db.Close()
	db.SetMaxOpenConns(16)
	db.SetMaxIdleConns(16)
	backend := Backend{db: db, oncekey: Oncekey{NewClient(strings.Split(nodes, ","), backendKey)}}

	switch {
	case len(args) == 2 && args[0] == "serve":
		return backend.serve(args[1])
	case len(args) == 2 && args[0] == "move":
		percent, err := strconv.Atoi(args[1])
		if err != nil || percent < 0 || percent > 100 {
			return errors.New("the percentage must be a whole number from 0 to 100")
		}
		return backend.move(ctx, percent)
	case len(args) == 1 && args[0] == "repeat-removals":
		return backend.repeatRemovals(ctx)
	}
	return errors.New("usage: backend serve ADDRESS | move PERCENT | repeat-removals")
}

func (b Backend) serve(address string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	fmt.Printf("listening on http://%s\n", listener.Addr())
	server := http.Server{Handler: b.routes(), ReadTimeout: time.Minute}
	return server.Serve(listener)
}
