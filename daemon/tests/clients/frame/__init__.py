"""Shared by the tests with clients: their packages, the nodes, and a base class."""

from .cluster import Cluster, until
from .issuer import IssuerTest
from .packages import Debian, Go, Maven, Npm, Pypi, PypiSource
from .test import ClientTest

__all__ = ["ClientTest", "Cluster", "Debian", "Go", "IssuerTest", "Maven", "Npm", "Pypi", "PypiSource", "until"]
