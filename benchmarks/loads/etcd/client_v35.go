//go:build !etcd34
// +build !etcd34

package main

// Names the client of etcd 3.5 and later, in Debian 13.

import (
	"context"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

type etcd = clientv3.Client

type mutex = concurrency.Mutex

var opPut, opGet, withPrefix, withCreatedNotify = clientv3.OpPut, clientv3.OpGet, clientv3.WithPrefix, clientv3.WithCreatedNotify

func hasRevision(name string, revision int64) clientv3.Cmp {
	return clientv3.Compare(clientv3.ModRevision(name), "=", revision)
}

func newMutex(client *etcd, name string, ttl int) (*mutex, error) {
	session, err := concurrency.NewSession(client, concurrency.WithTTL(ttl))
	if err != nil {
		return nil, err
	}
	return concurrency.NewMutex(session, name), nil
}

func connect(endpoints []string) (*etcd, error) {
	secured, user, password := login()
	return clientv3.New(clientv3.Config{
		Endpoints: endpoints, DialTimeout: 30 * time.Second, TLS: secured, Username: user, Password: password,
	})
}

func putTogether(client *etcd, first, last int, value string) error {
	puts := make([]clientv3.Op, 0, last-first)
	for number := first; number < last; number++ {
		puts = append(puts, clientv3.OpPut(key(number), value))
	}
	_, err := client.Txn(context.Background()).Then(puts...).Commit()
	return err
}
