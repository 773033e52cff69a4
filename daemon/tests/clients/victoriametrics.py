"""VictoriaMetrics, which scrapes with the code of vmagent. Debian has no package of vmagent alone."""

from frame import Debian
from frame.scraper import ScraperTest

VICTORIAMETRICS = Debian("bookworm", "victoria-metrics")


class VictoriaMetrics(ScraperTest):
    packages = (VICTORIAMETRICS,)
    discovery = 'consul_sd_configs: [{{server: "{address}", token: "{token}", services: [scraped]}}]'

    def command(self, config, address):
        return [
            VICTORIAMETRICS.program("victoria-metrics"),
            f"-promscrape.config={config}",
            f"-storageDataPath={config.parent / 'data'}",
            f"-httpListenAddr={address}",
            "-promscrape.consulSDCheckInterval=1s",
        ]

    def test_a_service_is_scraped_as_long_as_it_is_registered(self):
        self.scrape()
