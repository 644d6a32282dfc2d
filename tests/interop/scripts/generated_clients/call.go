// Makes one call with the generated client. It reads the call from standard input, and prints what
// the client has decoded.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"net/http"
	"os"

	// The generator gives the module this name by default.
	oncekey "github.com/GIT_USER_ID/GIT_REPO_ID"
)

type call struct {
	URL            string
	BackendKey     string `json:"backend_key"`
	Operation      string
	User           string
	Device         int64
	Time           int64
	Allow          string
	IdempotencyKey string              `json:"idempotency_key"`
	PublishKeys    oncekey.PublishKeys `json:"publish_keys"`
	Fetch          oncekey.Fetch
	FetchMany      oncekey.FetchMany `json:"fetch_many"`
}

func (c call) send() (any, *http.Response, error) {
	config := oncekey.NewConfiguration()
	config.Servers = oncekey.ServerConfigurations{{URL: c.URL}}
	client := oncekey.NewAPIClient(config)
	api := client.ClientsAPI
	ctx := context.WithValue(context.Background(), oncekey.ContextAccessToken, c.BackendKey)

	switch c.Operation {
	case "publish_keys":
		return api.PublishKeys(ctx, c.User, c.Device).PublishKeys(c.PublishKeys).Execute()
	case "count_keys":
		return api.CountKeys(ctx, c.User, c.Device).Execute()
	case "fetch":
		request := api.Fetch(ctx, c.User).IdempotencyKey(c.IdempotencyKey).Fetch(c.Fetch)
		if c.Allow != "" {
			request = request.Allow(c.Allow)
		}
		return request.Execute()
	case "remove":
		response, err := api.Remove(ctx, c.User, c.Device).Time(c.Time).Execute()
		return nil, response, err
	case "fetch_many":
		return api.FetchMany(ctx).IdempotencyKey(c.IdempotencyKey).FetchMany(c.FetchMany).Execute()
	case "user":
		return api.User(ctx, c.User).Execute()
	case "cluster":
		return client.OperatorsAPI.Cluster(context.Background()).Execute()
	}
	return nil, nil, errors.New("there is no operation " + c.Operation)
}

func main() {
	var c call
	if err := json.NewDecoder(os.Stdin).Decode(&c); err != nil {
		log.Fatal(err)
	}

	reply, _, err := c.send()
	var refusal *oncekey.GenericOpenAPIError
	if errors.As(err, &refusal) && refusal.Model() != nil {
		reply = refusal.Model()
	} else if err != nil {
		log.Fatal(err)
	}

	if err := json.NewEncoder(os.Stdout).Encode(reply); err != nil {
		log.Fatal(err)
	}
}
