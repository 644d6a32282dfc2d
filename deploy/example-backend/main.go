// Backend serves the keys of apps on libsignal, and keeps them all in Oncekey. The guide is
// docs/backend/store.md.
//
// The files named migration* move the keys there from PostgreSQL, as docs/backend/migration.md
// describes. The program builds without them.
package main

import (
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"strings"
	"time"
)

// run is a variable, so that the migration can add its commands without a change to this file.
var run = func(oncekey Oncekey, args []string) error {
	if len(args) != 2 || args[0] != "serve" {
		return errors.New("usage: backend serve ADDRESS | devices")
	}
	return serve(oncekey, args[1])
}

var accounts = Accounts{"accounts"}

func main() {
	if len(os.Args) == 2 && os.Args[1] == "devices" {
		if err := accounts.List(os.Stdout); err != nil {
			log.Fatal(err)
		}
		return
	}

	nodes, backendKey := os.Getenv("ONCEKEY_ENDPOINTS"), os.Getenv("ONCEKEY_BACKEND_KEY")
	if nodes == "" || backendKey == "" {
		log.Fatal("set ONCEKEY_ENDPOINTS and ONCEKEY_BACKEND_KEY")
	}
	oncekey := Oncekey{NewClient(strings.Split(nodes, ","), backendKey)}
	if err := run(oncekey, os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func serve(store Store, address string) error {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	fmt.Printf("listening on http://%s\n", listener.Addr())
	server := http.Server{Handler: Backend{store, accounts}.routes(), ReadTimeout: time.Minute}
	return server.Serve(listener)
}
