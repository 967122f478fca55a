// The driver of autopaho. ../__init__.py describes the arguments.
package main

import (
	"context"
	"fmt"
	"log"
	"net/url"
	"os"
	"strconv"
	"time"

	"github.com/eclipse/paho.golang/autopaho"
	"github.com/eclipse/paho.golang/paho"
)

const (
	sessionExpirySeconds = 3600
	sleep                = 200 * time.Millisecond
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func newConfig(address, clientID string) autopaho.ClientConfig {
	server, err := url.Parse(address)
	check(err)

	return autopaho.ClientConfig{
		ServerUrls: []*url.URL{server},
		ClientConfig: paho.ClientConfig{
			ClientID:      clientID,
			OnClientError: func(err error) { log.Print(err) },
		},
	}
}

func subscribe(ctx context.Context, connection *autopaho.ConnectionManager, clientID string) {
	commands := paho.SubscribeOptions{Topic: "commands/" + clientID, QoS: 1}
	_, err := connection.Subscribe(ctx, &paho.Subscribe{Subscriptions: []paho.SubscribeOptions{commands}})
	check(err)
}

func handle(command paho.PublishReceived) (bool, error) {
	var number, milliseconds int
	_, err := fmt.Sscan(string(command.Packet.Payload), &number, &milliseconds)
	check(err)

	time.Sleep(time.Duration(milliseconds) * time.Millisecond)
	fmt.Printf("{\"handled\": %d}\n", number)
	return true, nil
}

func receive(ctx context.Context, address, clientID string, isClean bool) {
	config := newConfig(address, clientID)
	if !isClean {
		config.SessionExpiryInterval = sessionExpirySeconds
	}
	config.OnPublishReceived = append(config.OnPublishReceived, handle)
	config.OnConnectionUp = func(connection *autopaho.ConnectionManager, _ *paho.Connack) {
		// This callback must not block.
		go func() {
			subscribe(ctx, connection, clientID)
			fmt.Println(`{"subscribed": true}`)
		}()
	}

	connection, err := autopaho.NewConnection(ctx, config)
	check(err)
	<-connection.Done()
}

func wake(ctx context.Context, address, clientID string, number int) {
	connection, err := autopaho.NewConnection(ctx, newConfig(address, clientID))
	check(err)
	check(connection.AwaitConnection(ctx))
	subscribe(ctx, connection, clientID)

	_, err = connection.Publish(ctx, &paho.Publish{
		Topic:   "readings/" + clientID,
		Payload: []byte(strconv.Itoa(number)),
		QoS:     byte(number % 3),
	})
	check(err)
	check(connection.Disconnect(ctx))
}

func main() {
	ctx := context.Background()
	action, address, clientID, argument := os.Args[1], os.Args[2], os.Args[3], os.Args[4]

	if action == "receive" {
		receive(ctx, address, clientID, argument == "clean")
		return
	}

	count, err := strconv.Atoi(argument)
	check(err)
	for number := range count {
		wake(ctx, address, clientID, number)
		time.Sleep(sleep)
	}
}
