"""Prometheus with HTTP discovery, as Debian has it today."""

from frame import Debian
from frame.scraper import ScraperTest, prometheus

PROMETHEUS = Debian("trixie", "prometheus")


class PrometheusWithHttpDiscovery(ScraperTest):
    packages = (PROMETHEUS,)
    discovery = (
        'http_sd_configs: [{{url: "http://{address}/v1/prometheus/targets?service=scraped",'
        ' authorization: {{credentials: "{token}"}}, refresh_interval: 1s}}]'
    )

    def command(self, config, address):
        return prometheus(PROMETHEUS, config, address)

    def test_a_service_is_scraped_as_long_as_it_is_registered(self):
        self.scrape()
