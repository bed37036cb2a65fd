// A gRPC server and a client under load, for tests/e2e/test_grpc.py.
//
//	grpc serve ADDRESS    answers health checks, and closes gracefully at SIGTERM
//	grpc call TARGET      calls until its input ends; prints each call's server, or "failed" and the error
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"os/signal"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	health "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/peer"
)

type service struct {
	health.UnimplementedHealthServer
}

// Check takes a while, so that calls are in flight whenever a server stops.
func (service) Check(context.Context, *health.HealthCheckRequest) (*health.HealthCheckResponse, error) {
	time.Sleep(50 * time.Millisecond)
	return &health.HealthCheckResponse{Status: health.HealthCheckResponse_SERVING}, nil
}

func serve(address string) {
	listener, err := net.Listen("tcp", address)
	if err != nil {
		log.Fatal(err)
	}
	server := grpc.NewServer()
	health.RegisterHealthServer(server, service{})
	stopped, _ := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	go server.Serve(listener)
	<-stopped.Done()
	server.GracefulStop()
}

func call(target string) {
	connection, err := grpc.NewClient(target,
		grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultServiceConfig(`{"loadBalancingConfig": [{"round_robin": {}}]}`))
	if err != nil {
		log.Fatal(err)
	}
	client := health.NewHealthClient(connection)
	go func() {
		for range time.Tick(10 * time.Millisecond) {
			go callOnce(client)
		}
	}()
	io.Copy(io.Discard, os.Stdin)
}

func callOnce(client health.HealthClient) {
	limited, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	var server peer.Peer
	if _, err := client.Check(limited, &health.HealthCheckRequest{}, grpc.Peer(&server)); err != nil {
		fmt.Println("failed", err)
	} else {
		fmt.Println(server.Addr.(*net.TCPAddr).IP)
	}
}

func main() {
	map[string]func(string){"serve": serve, "call": call}[os.Args[1]](os.Args[2])
}
