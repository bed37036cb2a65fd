// Package link tests Go libraries that expect Consul. They start whichever `consul` is on the PATH.
package link

import (
	"context"
	"slices"
	"testing"
	"time"

	kratos "github.com/go-kratos/kratos/contrib/registry/consul/v2"
	"github.com/go-kratos/kratos/v2/registry"
	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/consul/sdk/testutil"
	"github.com/hashicorp/consul/sdk/testutil/retry"
)

// must ends the test if a call has failed.
func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// start runs a server until the test ends, and waits until it is in the catalog.
func start(t *testing.T, configure testutil.ServerConfigCallback) (*testutil.TestServer, *api.Client) {
	server, err := testutil.NewTestServerConfigT(t, configure)
	must(t, err)
	t.Cleanup(func() { must(t, server.Stop()) })
	server.WaitForLeader(t)
	server.WaitForSerfCheck(t)
	client, err := api.NewClient(&api.Config{Address: server.HTTPAddr})
	must(t, err)
	return server, client
}

func TestHarnessWritesKeysAndServices(t *testing.T) {
	server, client := start(t, nil)

	server.PopulateKV(t, map[string][]byte{"shop/a": []byte("1"), "shop/b": []byte("2")})
	if value := server.GetKVString(t, "shop/b"); value != "2" {
		t.Fatalf("shop/b is %q", value)
	}
	if keys := server.ListKV(t, "shop/"); !slices.Equal(keys, []string{"shop/a", "shop/b"}) {
		t.Fatalf("the keys are %v", keys)
	}

	server.AddAddressableService(t, "web", testutil.HealthPassing, "10.0.0.7", 8080, []string{"v1"})
	server.AddService(t, "db", testutil.HealthCritical, nil)
	for service, healthy := range map[string]int{"web": 1, "db": 0} {
		retry.Run(t, func(r *retry.R) {
			instances, _, err := client.Health().Service(service, "", true, nil)
			r.Check(err)
			if len(instances) != healthy {
				r.Fatalf("%s has %d healthy instances", service, len(instances))
			}
		})
	}
}

func TestHarnessJoinsAClientAgent(t *testing.T) {
	server, _ := start(t, nil)
	server.SetKVString(t, "greeting", "hello")

	agent, _ := start(t, func(config *testutil.TestServerConfig) {
		config.Server = false
		config.Bootstrap = false
		config.RetryJoin = []string{server.LANAddr}
	})

	if value := agent.GetKVString(t, "greeting"); value != "hello" {
		t.Fatalf("the client agent reads %q", value)
	}
}

func TestHarnessEnablesACLs(t *testing.T) {
	_, client := start(t, func(config *testutil.TestServerConfig) {
		config.ACL.Enabled = true
		config.ACL.DefaultPolicy = "deny"
		config.ACL.Tokens.InitialManagement = "root"
		config.ACL.Tokens.Agent = "root"
	})
	pair := &api.KVPair{Key: "a"}

	if _, err := client.KV().Put(pair, nil); err == nil {
		t.Fatal("a write without a token succeeded")
	}
	_, err := client.KV().Put(pair, &api.WriteOptions{Token: "root"})
	must(t, err)
}

func TestKratosRegistersAndFindsAService(t *testing.T) {
	server, client := start(t, nil)
	// Kratos checks each endpoint over TCP, so both name a port on which something listens.
	instance := &registry.ServiceInstance{
		ID:        "orders-1",
		Name:      "orders",
		Version:   "v1.2.0",
		Metadata:  map[string]string{"team": "shop"},
		Endpoints: []string{"grpc://" + server.HTTPAddr + "?isSecure=false", "http://" + server.HTTPAddr},
	}
	services := kratos.New(client, kratos.WithHealthCheckInterval(1))
	ctx, cancel := context.WithTimeout(t.Context(), 30*time.Second)
	defer cancel()
	watcher, err := services.Watch(ctx, "orders")
	must(t, err)
	defer watcher.Stop()

	must(t, services.Register(ctx, instance))

	var found []*registry.ServiceInstance
	for len(found) == 0 {
		found, err = watcher.Next()
		must(t, err)
	}
	if !found[0].Equal(instance) {
		t.Fatalf("registered %#v, found %#v", instance, found[0])
	}

	must(t, services.Deregister(ctx, instance))
	retry.Run(t, func(r *retry.R) {
		instances, _, err := client.Catalog().Service("orders", "", nil)
		r.Check(err)
		if len(instances) > 0 {
			r.Fatal("the instance is still registered")
		}
	})
}
