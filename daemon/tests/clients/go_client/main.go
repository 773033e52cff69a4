// Command consul takes the place of Consul's binary in the tests of the Go client. Each test runs
// `consul agent -config-file FILE`, which here starts the konsuld in the PATH with that configuration.
//
// Before a test begins, it waits for the CA of the service mesh. So this command listens on the HTTP
// port and responds to that one request. It relays all other connections to konsuld, byte for byte.
package main

import (
	"bufio"
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"time"

	"github.com/hashicorp/consul/api"
	"github.com/hashicorp/consul/sdk/testutil"

	// The import keeps the dependencies of this package's tests in go.sum.
	_ "github.com/hashicorp/consul/api/watch"
)

const (
	caRequest  = "GET /v1/agent/connect/ca/roots "
	caResponse = "HTTP/1.0 200 OK\r\n\r\n" + `{"ActiveRootID": "none", "Roots": [{}]}`
)

func main() {
	if os.Args[1] == "version" {
		fmt.Println(`{"Version": "1.16.4"}`)
		return
	}
	var files []string
	for n := 3; n < len(os.Args); n += 2 {
		files = append(files, os.Args[n])
	}
	if err := agent(files[0], files[1:]); err != nil {
		log.Fatal(err)
	}
}

// agent runs a server until the test interrupts it.
func agent(configFile string, serviceFiles []string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt)
	defer stop()

	text, err := os.ReadFile(configFile)
	if err != nil {
		return err
	}
	var config testutil.TestServerConfig
	if err := json.Unmarshal(text, &config); err != nil {
		return err
	}
	// A test waits only 2 s for the port, but minutes for its first response.
	listener, err := net.Listen("tcp", local(config.Ports.HTTP))
	if err != nil {
		return err
	}

	// The path of the test's own directory may be too long for the admin socket.
	dir, err := os.MkdirTemp("", "node")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	services := filepath.Join(dir, "services")
	if err := os.Mkdir(services, 0o755); err != nil {
		return err
	}
	for _, file := range serviceFiles {
		if err := os.Symlink(file, filepath.Join(services, filepath.Base(file))); err != nil {
			return err
		}
	}

	// Konsul has no gRPC, so that port is free.
	address := local(config.Ports.GRPC)
	data := filepath.Join(dir, "data")
	arguments := []string{"--data-dir", data, "--set", "http.listen=" + address, "--set", "agent.services_dir=" + services}
	for _, setting := range settings(&config) {
		arguments = append(arguments, "--set", setting)
	}
	daemon := exec.CommandContext(ctx, "konsuld", arguments...)
	daemon.Stderr = os.Stderr
	if err := daemon.Start(); err != nil {
		return err
	}
	go func() {
		if err := prepare(filepath.Join(data, "admin.sock"), &config); err != nil {
			log.Print(err)
			stop()
			return
		}
		serve(listener, address)
	}()
	if err := daemon.Wait(); ctx.Err() == nil {
		return fmt.Errorf("konsuld has ended before the test: %v", err)
	}
	return nil
}

func local(port int) string { return fmt.Sprintf("127.0.0.1:%d", port) }

// settings translates Consul's configuration.
func settings(config *testutil.TestServerConfig) []string {
	all := []string{
		"node.name=" + config.NodeName,
		"dns.listen=" + local(config.Ports.DNS),
		"peer.listen=" + local(config.Ports.Server),
		"peer.advertise=" + local(config.Ports.Server),
		"storage.log_prealloc=0",
		"storage.ballast=0",
		"log.level=warn",
		"cluster.open=true",
	}
	if config.Datacenter != "" {
		all = append(all, "http.datacenter="+config.Datacenter)
	}
	if config.EnableScriptChecks {
		all = append(all, "agent.script_checks=all")
	}
	var meta []string
	for name, value := range config.NodeMeta {
		meta = append(meta, fmt.Sprintf("%q", name+"="+value))
	}
	all = append(all, "node.meta=["+strings.Join(meta, ",")+"]")
	if config.CertFile != "" {
		all = append(all, "https.listen="+local(config.Ports.HTTPS), "https.cert_file="+config.CertFile, "https.key_file="+config.KeyFile)
	}
	if config.VerifyIncomingHTTPS {
		all = append(all, "https.client_ca_file="+config.CAFile)
	}
	return all
}

// prepare waits until the server is in its catalog, and applies the settings that Konsul keeps in its state.
func prepare(adminSocket string, config *testutil.TestServerConfig) error {
	client := api.Config{Address: "unix://" + adminSocket}
	admin, err := api.NewClient(&client)
	if err != nil {
		return err
	}
	for {
		if checks, _, _ := admin.Health().Node(config.NodeName, nil); len(checks) > 0 {
			break
		}
		time.Sleep(25 * time.Millisecond)
	}
	if !config.ACL.Enabled {
		return nil
	}
	setMode := func(mode string) error {
		_, err := admin.Raw().Write("/v1/acl/mode", map[string]string{"mode": mode}, nil, nil)
		return err
	}
	// The tests that have no token expect Consul's default policy, which allows everything.
	secret := config.ACL.Tokens.InitialManagement
	if err := setMode("watch"); err != nil || secret == "" {
		return err
	}
	management := api.ACLToken{SecretID: secret, Policies: []*api.ACLTokenPolicyLink{{Name: "global-management"}}}
	if err := importToken(client.HttpClient, management); err != nil {
		return err
	}
	return setMode("on")
}

// importToken creates a token whose secret need not be a UUID.
func importToken(client *http.Client, token api.ACLToken) error {
	body, err := json.Marshal(token)
	if err != nil {
		return err
	}
	request, err := http.NewRequest(http.MethodPut, "http://localhost/v1/acl/token?imported", bytes.NewReader(body))
	if err != nil {
		return err
	}
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("cannot import the management token: %s", response.Status)
	}
	return nil
}

func serve(listener net.Listener, address string) {
	for {
		client, err := listener.Accept()
		if err != nil {
			log.Fatal(err)
		}
		go relay(client, address)
	}
}

func relay(client net.Conn, address string) {
	defer client.Close()
	requests := bufio.NewReader(client)
	if start, _ := requests.Peek(len(caRequest)); string(start) == caRequest {
		http.ReadRequest(requests)
		io.WriteString(client, caResponse)
		return
	}
	server, err := net.Dial("tcp", address)
	if err != nil {
		log.Print(err)
		return
	}
	go func() {
		io.Copy(server, requests)
		server.Close()
	}()
	io.Copy(client, server)
}
