"""Programs that find services to scrape, as Prometheus does."""

import json
import subprocess
import urllib.request

from .cluster import own_port, until
from .test import ClientTest

SERVICE = {
    "Node": "outside",
    "Address": "127.0.0.1",
    "Service": {"ID": "scraped1", "Service": "scraped", "Tags": ["v1", "main"], "Meta": {"team": "a"}},
}
CONFIG = """\
global: {{scrape_interval: 1s}}
scrape_configs:
  - job_name: services
    {discovery}
    relabel_configs:
      - {{source_labels: [__meta_consul_tags], regex: ".*,v1,.*", action: keep}}
      - {{source_labels: [__meta_consul_service_metadata_team], target_label: team}}
"""


class ScraperTest(ClientTest):
    """The program finds a service, scrapes it, and forgets it when it is deregistered. The service is the node itself."""

    # A line of the configuration. {address} is the address of the node, and {token} the access token.
    discovery = ""
    access = ("--for=prometheus",)

    def command(self, config, address):
        """How the program is started."""
        raise NotImplementedError

    def targets(self, address):
        with urllib.request.urlopen(f"http://{address}/api/v1/targets", timeout=10) as answer:
            return json.load(answer)["data"]["activeTargets"]

    def scrape(self):
        port = int(self.node.address.rsplit(":", 1)[1])
        self.node.put("/v1/catalog/register", SERVICE | {"Service": SERVICE["Service"] | {"Port": port}})
        config = self.scratch / "scraper.yml"
        config.write_text(CONFIG.format(discovery=self.discovery.format(address=self.node.address, token=self.token)))
        address = f"127.0.0.1:{own_port()}"
        with (self.scratch / "scraper.log").open("w") as log:
            process = subprocess.Popen(
                self.command(config, address),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=self.packages[0].environment(),
                cwd=self.scratch,
            )
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        up = until("the service is scraped", lambda: [target for target in self.targets(address) if target["health"] == "up"])
        self.assertEqual([target["labels"]["team"] for target in up], ["a"])
        labels = up[0]["discoveredLabels"]
        expected = {
            "__address__": f"127.0.0.1:{port}",
            "__meta_consul_node": "outside",
            "__meta_consul_dc": "dc1",
            "__meta_consul_service": "scraped",
            "__meta_consul_service_id": "scraped1",
            "__meta_consul_tags": ",v1,main,",
        }
        self.assertEqual({name: labels.get(name) for name in expected}, expected)
        self.node.put("/v1/catalog/deregister", {"Node": "outside"})
        until("the service is forgotten", lambda: not self.targets(address))


def prometheus(package, config, address):
    """How Prometheus is started."""
    return [
        package.program("prometheus"),
        f"--config.file={config}",
        f"--storage.tsdb.path={config.parent / 'tsdb'}",
        f"--web.listen-address={address}",
    ]
