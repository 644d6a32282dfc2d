package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"net/url"
	"sync/atomic"
	"time"
)

const (
	maxAttempts    = 5
	firstBackoff   = 50 * time.Millisecond
	attemptTimeout = 3 * time.Second
	callTimeout    = 8 * time.Second
)

// Client sends JSON to Oncekey, with retries and failover.
type Client struct {
	nodes      []string
	backendKey string
	http       *http.Client
	current    atomic.Int64 // The index of the node that gets all calls until it fails.
}

func NewClient(nodes []string, backendKey string) *Client {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.MaxIdleConnsPerHost = transport.MaxIdleConns
	client := &http.Client{Transport: transport, Timeout: attemptTimeout}
	return &Client{nodes: nodes, backendKey: backendKey, http: client}
}

type Call struct {
	Method, Path string
	OnBehalfOf   string // The user whose rate limits apply.
	Body, Reply  any
}

// Do makes a call. All attempts have the same idempotency key, so a fetch takes its prekeys at most
// once. A write has its time for that. After an error, a call may have taken effect, or may still.
func (c *Client) Do(ctx context.Context, call Call) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	random := make([]byte, 16)
	if _, err := rand.Read(random); err != nil {
		return err
	}
	idempotencyKey := hex.EncodeToString(random)

	node := c.current.Load()
	for attempt := 1; ; attempt++ {
		err := c.send(ctx, c.nodes[node], idempotencyKey, call)
		if err == nil || !isRetryable(err) || attempt == maxAttempts {
			return err
		}
		select {
		case <-ctx.Done():
			return err
		case <-time.After(firstBackoff << (attempt - 1)):
		}
		node = (node + 1) % int64(len(c.nodes))
		c.current.Store(node)
	}
}

func (c *Client) send(ctx context.Context, node, idempotencyKey string, call Call) error {
	var body bytes.Buffer
	if call.Body != nil {
		if err := json.NewEncoder(&body).Encode(call.Body); err != nil {
			return err
		}
	}
	request, err := http.NewRequestWithContext(ctx, call.Method, node+call.Path, &body)
	if err != nil {
		return err
	}
	request.Header.Set("Authorization", "Bearer "+c.backendKey)
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Idempotency-Key", idempotencyKey)
	if call.OnBehalfOf != "" {
		request.Header.Set("Oncekey-On-Behalf-Of", url.PathEscape(call.OnBehalfOf))
	}

	response, err := c.http.Do(request)
	if err != nil {
		// The outer error has the URL, whose user id must stay out of the logs.
		return fmt.Errorf("cannot reach Oncekey at %s: %w", node, errors.Unwrap(err))
	}
	defer response.Body.Close()
	reply, err := io.ReadAll(response.Body)
	if err != nil {
		return err
	}

	if response.StatusCode >= 300 {
		problem := &Problem{Status: response.StatusCode}
		_ = json.Unmarshal(reply, problem) // The error page of a proxy is not JSON.
		return problem
	}
	if call.Reply == nil {
		return nil
	}

	// A node without a quorum answers a fetch without one-time prekeys. Another may have them.
	var stale struct {
		AsOf *uint64 `json:"as_of"`
	}
	if json.Unmarshal(reply, &stale) == nil && stale.AsOf != nil {
		return fmt.Errorf("Oncekey has no quorum at %s", node)
	}
	return json.Unmarshal(reply, call.Reply)
}

// Problem is an error response of Oncekey.
type Problem struct {
	Status        int
	Code, Pointer string
}

func (p *Problem) Error() string {
	return fmt.Sprintf("Oncekey answered %d %s %s", p.Status, p.Code, p.Pointer)
}

// isRetryable is false for a rate limit, which lasts longer than an app should wait.
func isRetryable(err error) bool {
	var problem *Problem
	return !errors.As(err, &problem) || problem.Status >= 500 || problem.Status == http.StatusRequestTimeout
}

// ignoreUnknown returns nil if err only says that Oncekey lacks the user or the device.
func ignoreUnknown(err error) error {
	var problem *Problem
	if errors.As(err, &problem) && (problem.Code == "unknown_user" || problem.Code == "unknown_device") {
		return nil
	}
	return err
}

// ignoreStale returns nil if err only says that a later write or a restore has superseded this one.
func ignoreStale(err error) error {
	var problem *Problem
	if errors.As(err, &problem) && problem.Code == "stale_write" {
		slog.Warn("a write has come too late; if that is frequent, check the clocks", "error", err)
		return nil
	}
	return err
}

// base64URL decodes the bytes in Oncekey's replies. Requests may use Go's standard base64.
type base64URL []byte

func (b *base64URL) UnmarshalText(text []byte) (err error) {
	*b, err = base64.RawURLEncoding.DecodeString(string(text))
	return err
}
