// Package containers tests herald's image with the Consul module of Testcontainers.
package containers

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/hashicorp/consul/api"
	"github.com/testcontainers/testcontainers-go"
	"github.com/testcontainers/testcontainers-go/modules/consul"
)

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestModuleStartsAndConfiguresTheImage(t *testing.T) {
	file := filepath.Join(t.TempDir(), "node.json")
	must(t, os.WriteFile(file, []byte(`{"node_name": "from-file"}`), 0o644))

	container, err := consul.Run(t.Context(), "herald:latest",
		consul.WithConfigString(`{"datacenter": "from-string"}`), consul.WithConfigFile(file))
	testcontainers.CleanupContainer(t, container)
	must(t, err)

	address, err := container.ApiEndpoint(t.Context())
	must(t, err)
	client, err := api.NewClient(&api.Config{Address: address})
	must(t, err)
	self, err := client.Agent().Self()
	must(t, err)
	if config := self["Config"]; config["NodeName"] != "from-file" || config["Datacenter"] != "from-string" {
		t.Fatalf("the agent's configuration is %v", config)
	}
	_, err = client.KV().Put(&api.KVPair{Key: "greeting", Value: []byte("hello")}, nil)
	must(t, err)
	pair, _, err := client.KV().Get("greeting", nil)
	must(t, err)
	if string(pair.Value) != "hello" {
		t.Fatalf("the key holds %q", pair.Value)
	}
}
