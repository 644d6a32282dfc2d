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
	"net"
	"net/http"
	"net/url"
	"strings"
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
	OnBehalfOf   *Address // The device whose rate limits and idempotency keys apply.
}

// Write makes the call for a publish or a removal that the backend took at the given time.
//
// Oncekey refuses a write whose time is too early, and names a time that would pass. If no attempt
// can have been applied and the app still waits, a clock was behind, and the write is repeated with
// that time. Otherwise it may really be late, and must not undo what came after it.
func (c *Client) Write(ctx context.Context, at time.Time, call func(at int64) Call) error {
	err := c.Do(ctx, call(at.UnixMilli()))
	for range maxAttempts {
		var problem *Problem
		isRepeatable := errors.As(err, &problem) && problem.Time > 0 && !problem.followsUnknown
		if !isRepeatable || time.Since(at) > callTimeout {
			break
		}
		err = c.Do(ctx, call(problem.Time))
	}
	return err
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
	var mayBeApplied bool
	node := c.current.Load()
	for attempt := 1; ; attempt++ {
		reply, err := c.send(ctx, c.nodes[node], idempotencyKey, call)
		if asOf, isStale := staleAsOf(reply); isStale {
			// One node may be cut off from the others. Keep the newest reply, in case all are.
			known, _ := staleAsOf(staleReply)
			if strings.Contains(call.Path, "allow=stale") && asOf >= known {
				staleReply = reply
			}
			err = fmt.Errorf("Oncekey has no quorum at %s", c.nodes[node])
		}

		var problem *Problem
		if errors.As(err, &problem) {
			problem.followsUnknown = mayBeApplied
		}
		if err == nil || !isRetryable(err) {
			return reply, err
		}
		mayBeApplied = mayBeApplied || wasSent(err)

		// A single URL may be a load balancer, so it is asked twice.
		hasAskedAll := attempt >= max(len(c.nodes), 2)
		if attempt >= max(len(c.nodes), maxAttempts) || ctx.Err() != nil || hasAskedAll && staleReply != nil {
			if staleReply != nil {
				return staleReply, nil
			}
			return nil, err
		}
		time.Sleep(firstBackoff << min(attempt-1, maxAttempts))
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

// staleAsOf reports whether the reply comes from a node without a quorum, and how new it is then.
func staleAsOf(reply []byte) (asOf int64, isStale bool) {
	var fields struct {
		AsOf *int64 `json:"as_of"`
	}
	if json.Unmarshal(reply, &fields) != nil || fields.AsOf == nil {
		return 0, false
	}
	return *fields.AsOf, true
}

// Problem is an error response of Oncekey.
type Problem struct {
	Status        int
	Code, Pointer string
	Time          int64 // A time that Oncekey would have accepted in the write.

	followsUnknown bool // Whether an earlier attempt of the call may have been applied.
}

func (p *Problem) Error() string {
	return fmt.Sprintf("Oncekey answered %d %s %s", p.Status, p.Code, p.Pointer)
}

func (p *Problem) Is(target error) bool {
	// After identity_key_changed, another installation has the address.
	isGone := p.Code == "unknown_user" || p.Code == "unknown_device" || p.Code == "identity_key_changed"
	return target == errNotFound && isGone
}

// statusOf returns 0 if err is no response of Oncekey.
func statusOf(err error) int {
	var problem *Problem
	if errors.As(err, &problem) {
		return problem.Status
	}
	return 0
}

// wasSent is false if a request has failed because there was no connection.
func wasSent(err error) bool {
	var failure *net.OpError
	return !errors.As(err, &failure) || failure.Op != "dial"
}

// isRetryable is false for a rate limit, which lasts longer than an app should wait.
func isRetryable(err error) bool {
	status := statusOf(err)
	return status == 0 || status == http.StatusRequestTimeout || status >= 500
}
