// A client for run_failover.py. It is given one endpoint, and synchronizes its endpoints with the member list.
// For each line on standard input, it writes a key, waits for its watch event, and prints its endpoints.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/clientv3"
)

func main() {
	client, err := clientv3.New(clientv3.Config{Endpoints: os.Args[1:], AutoSyncInterval: time.Second})
	if err != nil {
		log.Fatal(err)
	}
	changes := client.Watch(context.Background(), "trial", clientv3.WithCreatedNotify())
	<-changes
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		put(client, lines.Text())
		waitFor(changes, lines.Text())
		fmt.Println(strings.Join(client.Endpoints(), " "))
	}
}

func put(client *clientv3.Client, value string) {
	for {
		limited, cancel := context.WithTimeout(context.Background(), 2*time.Second)
		_, err := client.Put(limited, "trial", value)
		cancel()
		if err == nil {
			return
		}
		time.Sleep(100 * time.Millisecond)
	}
}

func waitFor(changes clientv3.WatchChan, value string) {
	for response := range changes {
		for _, event := range response.Events {
			if string(event.Kv.Value) == value {
				return
			}
		}
	}
	log.Fatal("the watch has ended")
}
