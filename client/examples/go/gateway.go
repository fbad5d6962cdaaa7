// A client of Rewind's HTTP gateway. It knows nothing of the bank, so copy it as it is.

package main

import (
	"bufio"
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net/http"
	"net/url"
	"strings"
	"time"
	"unicode/utf8"
)

// silenceMax is longer than the gateway's --timeout, a poll's wait, and the pause between heartbeats.
const silenceMax = 30 * time.Second

// stopMax is how long a worker that stops tries to send its last answers.
const stopMax = 10 * time.Second

// The client has no Timeout, which would also end a subscription. A redirection would turn a POST into a GET.
var client = &http.Client{CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}

// Gateway calls one gateway or load balancer, from any number of goroutines. Key and Context may be empty.
type Gateway struct{ URL, Key, Context string }

// NewEvent is an event to append. Give Data as a struct with exported fields: other fields are
// left out without an error, and a []byte would be stored as a base64 string.
type NewEvent struct {
	Type string
	Data any
}

// Event is a stored event. Only a group's events have Receipt and Attempt.
type Event struct {
	Stream, Type, ID, Receipt string
	Version                   int64
	Attempt                   int
	Erased                    bool
	Data                      json.RawMessage // The type any would round integers above 2^53.
}

// Cursor is a subscriber's place. With Seen, the gateway notices if the cluster has lost events.
type Cursor struct {
	Checkpoint string `json:"checkpoint"`
	Seen       string `json:"seen"`
}

// Decode each page into a new variable, because a used one keeps fields of earlier events.
// A field such as CaughtUp needs the tag `json:"caught_up"`, or it is always false.
type page struct {
	Cursor
	Events []Event
	More   bool
}

// Problem is an error that the gateway has answered with.
type Problem struct {
	Status       int
	Code, Detail string
}

func (p *Problem) Error() string { return p.Code + ": " + p.Detail }

// Execute runs a command. It passes the stream's events to evolve, and appends the events that decide returns.
// If another writer was faster, it reads on and calls decide again, so decide must have no side effects.
//
// After an error the events may be stored or not. Repeat the command with the same ID: it takes effect once.
func (g Gateway) Execute(
	ctx context.Context, stream, id string, evolve func(Event) error, decide func() ([]NewEvent, error),
) error {
	if id == "" || id == "00000000-0000-0000-0000-000000000000" {
		return errors.New("a command's ID must be neither empty nor the nil UUID")
	}
	key, version := commandKey(stream, id), int64(0)
	for {
		read, err := g.call(ctx, "read", url.Values{"stream": {stream}, "after": {fmt.Sprint(version)}}, nil)
		if err != nil {
			return err
		}
		for _, event := range read.Events {
			if strings.HasPrefix(event.ID, key) {
				return nil
			}
			// An imported stream has no other sign that its beginning is missing.
			if event.Type == "$deleted" || event.Type == "$truncated" && string(event.Data) != `{"before":1}` {
				return fmt.Errorf("events of %s were deleted", stream)
			}
			if err := deliver(event, evolve); err != nil {
				return err
			}
			version = event.Version // Skipped events count too.
		}
		if read.More {
			continue
		}
		decided, err := decide()
		if err != nil || len(decided) == 0 {
			return err
		}
		var events []any
		for index, event := range decided {
			eventID := fmt.Sprintf("%s%04x%04x", key, index, len(decided))
			events = append(events, map[string]any{"id": eventID, "type": event.Type, "data": event.Data})
		}
		// In a struct, omitempty would drop an expected version of 0. If you send any_version instead, add
		// idempotent: call repeats requests, and so does net/http if they have the header Idempotency-Key.
		_, err = g.call(ctx, "append", url.Values{}, map[string]any{"stream": stream, "expected": version, "events": events})
		var problem *Problem
		if !errors.As(err, &problem) || problem.Code != "WrongExpectedVersion" {
			return err
		}
	}
}

// commandKey returns the text with which the IDs of a command's events begin, in every language.
func commandKey(stream, id string) string {
	length := utf8.RuneCountInString
	hash := sha256.Sum256(fmt.Appendf(nil, "%d:%s%d:%s", length(stream), stream, length(id), id))
	hash[6], hash[8] = 0x80|hash[6]&0x0f, 0x80|hash[8]&0x3f
	return fmt.Sprintf("%x-%x-%x-%x-%x", hash[:4], hash[4:6], hash[6:8], hash[8:10], hash[10:12])
}

// Subscribe follows the streams with a prefix, through any outage. It calls apply for each event of a page,
// and then commit, which must store the changes and the cursor in one transaction. An error of either ends it.
func (g Gateway) Subscribe(
	ctx context.Context, prefix string, cursor Cursor, apply func(Event) error, commit func(Cursor) error,
) error {
	var failure error
	onPage := func(next page) bool {
		for _, event := range next.Events {
			if failure = deliver(event, apply); failure != nil {
				return false
			}
		}
		if next.Cursor != cursor {
			cursor, failure = next.Cursor, commit(next.Cursor)
		}
		return failure == nil
	}
	err := retry(ctx, func() error {
		query := url.Values{"prefix": {prefix}, "seen": {cursor.Seen}}
		if cursor.Checkpoint != "" {
			query.Set("after", cursor.Checkpoint)
		}
		return g.follow(ctx, query, onPage)
	})
	return errors.Join(err, failure)
}

// follow reads the pages of one connection, until that fails or onPage returns false.
func (g Gateway) follow(ctx context.Context, query url.Values, onPage func(page) bool) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(silenceMax, cancel)
	defer silence.Stop()
	body, err := g.send(ctx, "subscribe", query, nil)
	if err != nil {
		return err
	}
	defer body.Close()
	reader := bufio.NewReader(body) // A bufio.Scanner would stop at 64 KiB, and pass on half of a last line.
	for isProblem := false; ; silence.Reset(silenceMax) {
		line, err := reader.ReadBytes('\n')
		if err != nil {
			return err
		}
		silence.Stop()
		isProblem = isProblem || string(line) == "event: problem\n"
		if data, isData := bytes.CutPrefix(line, []byte("data: ")); isData {
			if isProblem {
				return readProblem(bytes.NewReader(data))
			}
			var next page
			if err := json.Unmarshal(data, &next); err != nil || !onPage(next) {
				return err
			}
		}
	}
}

// Consume works in a group, through any outage, until ctx ends. Each event is handled at least once. If handle fails,
// the event comes again after 2, 4, 8 ... 300 s. After 20 attempts, which take about an hour, it is parked until
// `rewind group replay`.
//
// A new group starts at after: "now" for a mailer, or "start" for all of history. An existing group ignores it.
// When ctx ends, Consume finishes the current event and sends its answers, so that no handled event comes again.
func (g Gateway) Consume(ctx context.Context, group, prefix, after string, handle func(Event) error) error {
	// The lease is in seconds, and must suffice for all events of a page.
	query := url.Values{
		"group": {group}, "prefix": {prefix}, "after": {after}, "limit": {"10"}, "lease": {"30"}, "max_attempts": {"20"},
	}
	answers := map[string][]any{}
	for ctx.Err() == nil {
		polled, err := g.call(ctx, "poll", query, answers)
		if err != nil && ctx.Err() != nil {
			break // The answers may not have arrived, and sending them twice does no harm.
		} else if err != nil {
			return err
		}
		if polled.Seen != "" {
			query.Set("seen", polled.Seen)
		}
		clear(answers)
		for _, event := range polled.Events {
			if ctx.Err() != nil {
				answers["release"] = append(answers["release"], event.Receipt)
			} else if err := deliver(event, handle); err != nil {
				log.Printf("attempt %d failed: %v", event.Attempt, err)
				nack := map[string]any{"receipt": event.Receipt, "retry_after": min(1<<min(event.Attempt, 9), 300)}
				answers["nack"] = append(answers["nack"], nack)
			} else {
				answers["ack"] = append(answers["ack"], event.Receipt)
			}
		}
	}
	if len(answers) > 0 {
		last, cancel := context.WithTimeout(context.WithoutCancel(ctx), stopMax)
		defer cancel()
		query.Set("limit", "0")
		if _, err := g.call(last, "poll", query, answers); err != nil {
			return fmt.Errorf("handled events may come again: %v", err)
		}
	}
	return ctx.Err()
}

// deliver skips Rewind's own events, which are tombstones and timers, and refuses erased ones.
func deliver(event Event, handle func(Event) error) error {
	if strings.HasPrefix(event.Type, "$") {
		return nil
	}
	if event.Erased {
		return fmt.Errorf("event %d of %s is erased", event.Version, event.Stream)
	}
	if err := handle(event); err != nil {
		return fmt.Errorf("event %d of %s: %w", event.Version, event.Stream, err)
	}
	return nil
}

// call sends the same request until the gateway has answered it.
func (g Gateway) call(ctx context.Context, route string, query url.Values, fields any) (answer page, err error) {
	var content []byte
	if fields != nil {
		if content, err = json.Marshal(fields); err != nil {
			return answer, err
		}
	}
	err = retry(ctx, func() error {
		ctx, cancel := context.WithTimeout(ctx, silenceMax)
		defer cancel()
		body, err := g.send(ctx, route, query, content)
		if err != nil {
			return err
		}
		defer body.Close()
		answer = page{}
		return json.NewDecoder(body).Decode(&answer)
	})
	return answer, err
}

// retry repeats an attempt until it succeeds, the gateway refuses it for good, or ctx ends.
func retry(ctx context.Context, attempt func() error) error {
	for {
		err := attempt()
		var problem *Problem
		if err == nil || errors.As(err, &problem) && problem.Status < 500 && problem.Code != "WrongGateway" {
			return err
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("%w, and the outcome is unknown: %v", ctx.Err(), err)
		case <-time.After(rand.N(time.Second)):
			log.Print("retrying: ", err)
		}
	}
}

func (g Gateway) send(ctx context.Context, route string, query url.Values, content []byte) (io.ReadCloser, error) {
	method := http.MethodGet
	if content != nil {
		method = http.MethodPost
	}
	if g.Context != "" {
		query.Set("context", g.Context)
	}
	// With Sprintf or url.PathEscape, a name with a + would read another stream.
	target := strings.TrimSuffix(g.URL, "/") + "/v1/" + route + "?" + query.Encode()
	request, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(content))
	if err != nil || !strings.HasPrefix(request.URL.Scheme, "http") {
		return nil, &Problem{Code: "InvalidArgument", Detail: g.URL + " is not a URL like http://127.0.0.1:7073"}
	}
	request.Header.Set("Content-Type", "application/json")
	if g.Key != "" {
		request.Header.Set("Authorization", "Bearer "+strings.TrimSpace(g.Key))
	}
	response, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode == http.StatusOK {
		return response.Body, nil
	}
	defer response.Body.Close()
	return nil, fmt.Errorf("status %d: %w", response.StatusCode, readProblem(response.Body))
}

func readProblem(body io.Reader) error {
	var problem Problem
	if json.NewDecoder(body).Decode(&problem) != nil || problem.Code == "" || problem.Status == 0 {
		return errors.New("the answer is cut off, or comes from a proxy")
	}
	return &problem
}
