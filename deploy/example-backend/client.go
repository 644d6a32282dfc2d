package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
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
	Body, Reply  any
	OnBehalfOf   *Address // The device whose rate limits apply.
	AcceptsStale bool     // The reply of a node without a quorum is better than an error.
}

// Do makes a call. After an error, the call may have taken effect, or may still.
func (c *Client) Do(ctx context.Context, call Call) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()

	reply, err := c.sendWithRetries(ctx, call)
	if err != nil || call.Reply == nil {
		return err
	}
	return json.Unmarshal(reply, call.Reply)
}

// sendWithRetries gives all attempts the same idempotency key, so a fetch takes its prekeys at most
// once. A write has its time for that.
func (c *Client) sendWithRetries(ctx context.Context, call Call) ([]byte, error) {
	random := make([]byte, 16)
	if _, err := rand.Read(random); err != nil {
		return nil, err
	}
	idempotencyKey := hex.EncodeToString(random)

	var staleReply []byte
	node := c.current.Load()
	for attempt := 1; ; attempt++ {
		reply, err := c.send(ctx, c.nodes[node], idempotencyKey, call)
		if err == nil && isStale(reply) {
			// One node may be cut off from the others. A second stale reply suggests an outage.
			if staleReply != nil {
				return reply, nil
			}
			if call.AcceptsStale {
				staleReply = reply
			}
			err = fmt.Errorf("Oncekey has no quorum at %s", c.nodes[node])
		}
		if err == nil || !isRetryable(err) {
			return reply, err
		}

		if attempt == maxAttempts || ctx.Err() != nil {
			if staleReply != nil {
				return staleReply, nil
			}
			return nil, err
		}
		time.Sleep(firstBackoff << (attempt - 1))
		node = (node + 1) % int64(len(c.nodes))
		c.current.Store(node)
	}
}

func (c *Client) send(ctx context.Context, node, idempotencyKey string, call Call) ([]byte, error) {
	var body bytes.Buffer
	if call.Body != nil {
		if err := json.NewEncoder(&body).Encode(call.Body); err != nil {
			return nil, err
		}
	}
	request, err := http.NewRequestWithContext(ctx, call.Method, node+call.Path, &body)
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+c.backendKey)
	request.Header.Set("Content-Type", "application/json")
	request.Header.Set("Idempotency-Key", idempotencyKey)
	if caller := call.OnBehalfOf; caller != nil {
		request.Header.Set("Oncekey-On-Behalf-Of", url.PathEscape(caller.User))
		request.Header.Set("Oncekey-On-Behalf-Of-Device", fmt.Sprint(caller.DeviceID))
	}

	response, err := c.http.Do(request)
	if err != nil {
		// The outer error has the URL, whose user id must stay out of the logs.
		return nil, fmt.Errorf("cannot reach Oncekey at %s: %w", node, errors.Unwrap(err))
	}
	defer response.Body.Close()
	reply, err := io.ReadAll(response.Body)
	if err != nil || response.StatusCode < 300 {
		return reply, err
	}

	problem := &Problem{Status: response.StatusCode}
	_ = json.Unmarshal(reply, problem) // The error page of a proxy is not JSON.
	return nil, problem
}

// isStale reports whether the reply comes from a node without a quorum.
func isStale(reply []byte) bool {
	var fields struct {
		AsOf *uint64 `json:"as_of"`
	}
	return json.Unmarshal(reply, &fields) == nil && fields.AsOf != nil
}

// Problem is an error response of Oncekey.
type Problem struct {
	Status        int
	Code, Pointer string
}

func (p *Problem) Error() string {
	return fmt.Sprintf("Oncekey answered %d %s %s", p.Status, p.Code, p.Pointer)
}

func (p *Problem) Is(target error) bool {
	return target == errNotFound && (p.Code == "unknown_user" || p.Code == "unknown_device")
}

// statusOf returns 0 if err is no response of Oncekey.
func statusOf(err error) int {
	var problem *Problem
	if errors.As(err, &problem) {
		return problem.Status
	}
	return 0
}

// isRetryable is false for a rate limit, which lasts longer than an app should wait.
func isRetryable(err error) bool {
	status := statusOf(err)
	return status == 0 || status == http.StatusRequestTimeout || status >= 500
}
