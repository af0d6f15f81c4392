// A gRPC client that finds a service through etcd's resolver: dialer ENDPOINT SERVICE
//
// For each line on standard input, it asks the next instance for its health, and prints that instance's address.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/naming/resolver"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	client, err := clientv3.NewFromURL(os.Args[1])
	check(err)
	builder, err := resolver.NewBuilder(client)
	check(err)

	channel, err := grpc.NewClient(
		"etcd:///"+os.Args[2],
		grpc.WithResolvers(builder),
		grpc.WithNoProxy(),
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(`{"loadBalancingPolicy": "round_robin"}`),
	)
	check(err)

	service := health.NewHealthClient(channel)
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		var instance peer.Peer
		request := &health.HealthCheckRequest{}
		_, err := service.Check(context.Background(), request, grpc.Peer(&instance), grpc.WaitForReady(true))
		check(err)
		fmt.Println("called", instance.Addr)
	}
}
