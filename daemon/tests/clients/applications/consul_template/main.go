// Command template renders a key and a service with consul-template as a library, and with its
// default retries. See ../../applications.py.
package main

import (
	"log"

	"github.com/hashicorp/consul-template/config"
	"github.com/hashicorp/consul-template/manager"
)

const configuration = `
template {
  contents    = "sees {{ key \"config/shop/color\" }}{{ range service \"web\" }} {{ .Port }}{{ end }}\n"
  destination = "view"
  command     = ["cat", "view"]
}
`

func main() {
	settings := config.DefaultConfig().Merge(config.Must(configuration))
	settings.Finalize()
	runner, err := manager.NewRunner(settings, false)
	if err != nil {
		log.Fatal(err)
	}
	go runner.Start()
	log.Fatal(<-runner.ErrCh)
}
