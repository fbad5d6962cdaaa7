// Bank is a small service on Rewind's HTTP gateway, with commands, a read model and a worker. See ../README.md.
package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math"
	"os"
	"os/signal"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const prefix = "account-"

// Deposited is an event. Balance is the account's balance after it.
type Deposited struct {
	Cents   int64 `json:"cents"`
	Balance int64 `json:"balance"`
}

// Rejection is the answer to a command that the bank's rules forbid.
type Rejection string

func (r Rejection) Error() string { return string(r) }

// change returns the cents that an event adds to its account. Skipping an unknown type would give a wrong balance.
func change(event Event) (int64, error) {
	switch event.Type {
	case "Deposited":
		var data Deposited
		err := json.Unmarshal(event.Data, &data)
		if err == nil && data.Cents == 0 { // Unmarshal does not report a missing field, such as an erased one.
			err = errors.New("cents is missing")
		}
		return data.Cents, err
	default:
		return 0, fmt.Errorf("unknown type %s", event.Type)
	}
}

// decide returns the events of a command.
func decide(command string, cents, balance int64) ([]NewEvent, error) {
	switch command {
	case "deposit":
		if cents <= 0 || balance > math.MaxInt64-cents {
			return nil, Rejection("the amount is out of range")
		}
		return []NewEvent{{"Deposited", Deposited{cents, balance + cents}}}, nil
	default:
		return nil, Rejection("unknown command " + command)
	}
}

// execute runs one line of the input, as a handler of your service would run a request.
func execute(ctx context.Context, gateway Gateway, line string) error {
	words := strings.Fields(line)
	if len(words) != 4 {
		return fmt.Errorf("%q is not ID COMMAND ACCOUNT CENTS", line)
	}
	id, command, account := words[0], words[1], words[2]
	cents, err := strconv.ParseInt(words[3], 10, 64)
	if err != nil {
		return err
	}
	var balance int64
	evolve := func(event Event) error {
		added, err := change(event)
		balance += added
		return err
	}
	err = gateway.Execute(ctx, prefix+account, id, evolve, func() ([]NewEvent, error) {
		return decide(command, cents, balance)
	})
	if errors.As(err, new(Rejection)) {
		_, err = fmt.Println(id, "rejected:", err)
	} else if err == nil {
		_, err = fmt.Println(id, "ok")
	}
	return err
}

func executeInput(ctx context.Context, gateway Gateway) error {
	timeout, err := time.ParseDuration(cmp.Or(os.Getenv("COMMAND_TIMEOUT"), "60") + "s")
	lines := bufio.NewScanner(os.Stdin)
	for err == nil && lines.Scan() {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		err = execute(ctx, gateway, lines.Text())
		cancel()
	}
	return errors.Join(err, lines.Err())
}

// project keeps all balances in a file. Replacing that file stands in for a transaction of your database.
func project(ctx context.Context, gateway Gateway, path string) error {
	model := struct {
		Cursor   Cursor           `json:"cursor"`
		Balances map[string]int64 `json:"balances"`
	}{Balances: map[string]int64{}}
	stored, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(stored, &model)
	}
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}
	apply := func(event Event) error {
		added, err := change(event)
		model.Balances[event.Stream] += added
		return err
	}
	return gateway.Subscribe(ctx, prefix, model.Cursor, apply, func(cursor Cursor) error {
		model.Cursor = cursor
		content, err := json.Marshal(model)
		if err != nil {
			return err
		}
		if err := write(path+".new", os.O_TRUNC, content); err != nil {
			return err
		}
		return os.Rename(path+".new", path)
	})
}

// work writes a line for each event, in place of a mail. Its stream and version identify a repeated one.
func work(ctx context.Context, gateway Gateway, group, path, after string) error {
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
	defer stop()
	err := gateway.Consume(ctx, group, prefix, after, func(event Event) error {
		added, err := change(event)
		if err != nil {
			return err
		}
		return write(path, os.O_APPEND, fmt.Appendln(nil, event.Stream, event.Version, added))
	})
	if errors.Is(err, context.Canceled) {
		return nil
	}
	return err
}

func write(path string, mode int, content []byte) error {
	file, err := os.OpenFile(path, os.O_CREATE|os.O_WRONLY|mode, 0o644)
	if err != nil {
		return err
	}
	_, err = file.Write(content)
	return errors.Join(err, file.Sync(), file.Close())
}

func main() {
	gateway := Gateway{
		URL:     cmp.Or(os.Getenv("GATEWAY"), "http://127.0.0.1:7073"),
		Key:     os.Getenv("GATEWAY_KEY"),
		Context: os.Getenv("GATEWAY_CONTEXT"),
	}
	var err error
	switch ctx, args := context.Background(), os.Args[1:]; {
	case len(args) == 1 && args[0] == "execute":
		err = executeInput(ctx, gateway)
	case len(args) == 2 && args[0] == "project":
		err = project(ctx, gateway, args[1])
	case len(args) == 3 && args[0] == "work":
		err = work(ctx, gateway, args[1], args[2], "now")
	case len(args) == 4 && args[0] == "work":
		err = work(ctx, gateway, args[1], args[2], args[3])
	default:
		err = errors.New("usage: bank execute | project FILE | work GROUP FILE [AFTER]")
	}
	if err != nil {
		log.Fatal(err)
	}
}
