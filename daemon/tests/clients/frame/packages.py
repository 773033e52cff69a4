"""Programs and libraries as their registries have them, kept in a cache outside the repository.

The cache is $TEST_CACHE, by default konsul-tests in the user's cache directory. Deleting it is safe.
"""

import fcntl
import hashlib
import os
import pathlib
import re
import shutil
import subprocess
import sys

ROOT = pathlib.Path(__file__).resolve().parents[4]


class Missing(Exception):
    """A package cannot be had; the text says which one and why."""


def cache():
    given = os.environ.get("TEST_CACHE")
    if given:
        return pathlib.Path(given)
    return pathlib.Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache").expanduser() / "konsul-tests"


class Package:
    """Files in a directory of their own. `names` are names and versions as the registry writes them."""

    # The time limit of each step of an installation.
    step_s_max = 180

    def __init__(self, *names):
        self.names = names

    def __str__(self):
        return f"{type(self).__name__} {' '.join(self.names)}"

    @property
    def dir(self):
        return cache() / re.sub(r"[^A-Za-z0-9.]+", "-", str(self)).lower()

    def fetch(self):
        """Installs the files unless they are there; one process at a time."""
        try:
            self.dir.parent.mkdir(parents=True, exist_ok=True)
            with open(f"{self.dir}.lock", "w", encoding="utf-8") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                complete = pathlib.Path(f"{self.dir}.complete")
                if complete.exists():
                    return
                shutil.rmtree(self.dir, ignore_errors=True)
                self.dir.mkdir()
                self.install()
                complete.touch()
        except OSError as error:
            raise Missing(f"{self} cannot be kept in {cache()}: {error}; set TEST_CACHE") from error

    def run(self, *command, **options):
        """A step of an installation."""
        try:
            done = subprocess.run(
                command,
                cwd=self.dir,
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=self.step_s_max,
                check=False,
                **options,
            )
        except FileNotFoundError as error:
            raise Missing(f"{self} cannot be fetched: no program {command[0]}") from error
        except subprocess.TimeoutExpired as error:
            raise Missing(f"{self} cannot be fetched within {self.step_s_max} s") from error
        if done.returncode != 0:
            lines = done.stdout.strip().splitlines() or [f"{command[0]} ended with code {done.returncode}"]
            said = next((line for line in lines if re.match(r"(?i)(npm )?(e|err|error)\b", line)), lines[-1])
            raise Missing(f"{self} cannot be fetched: {said}")


class Debian(Package):
    """Packages of a release of Debian, for example Debian("bullseye", "consul"), extracted and not installed.

    Libraries that are not on this host are named as well; `environment` has the programs find them.
    """

    def install(self):
        self.run("bash", "-c", '. "$0" && debian_packages "$@"', ROOT / "scripts/lib/consul.bash", self.dir, *self.names)

    def program(self, name):
        """The path of a program of the packages."""
        places = [self.dir / place / name for place in ("usr/bin", "usr/sbin", "bin", "sbin")]
        return next(path for path in places if path.exists())

    def environment(self):
        libraries = sorted({str(path.parent) for path in self.dir.glob("**/*.so*")})
        return dict(os.environ, LD_LIBRARY_PATH=":".join(libraries))


class Pypi(Package):
    """A virtual environment with packages of PyPI, for example Pypi("py-consul==1.8.0")."""

    def install(self):
        self.run(sys.executable, "-m", "venv", self.dir)
        self.run(self.program("pip"), "install", "--quiet", "--no-compile", "--disable-pip-version-check", *self.names)

    def program(self, name="python"):
        return self.dir / "bin" / name


class PypiSource(Package):
    """The source archive of one package of PyPI, with the tests that it may contain."""

    def install(self):
        self.run(sys.executable, "-m", "venv", self.dir / "env")
        # Not `:all:`, with which pip would also build the tools that build the package, for minutes.
        sources = ",".join(name.split("==")[0] for name in self.names)
        self.run(
            self.dir / "env/bin/pip",
            "download",
            "--quiet",
            "--disable-pip-version-check",
            "--no-deps",
            f"--no-binary={sources}",
            *self.names,
        )
        for archive in self.dir.glob("*.tar.gz"):
            shutil.unpack_archive(archive, self.dir, filter="data")

    def source(self):
        """The directory of the unpacked source."""
        return next(path.parent for path in self.dir.glob("*/PKG-INFO"))


class Npm(Package):
    """Packages of npm, for example Npm("consul@2.0.1"); their scripts are not run."""

    def install(self):
        self.run("npm", "install", "--ignore-scripts", "--no-audit", "--no-fund", "--prefix", self.dir, *self.names)

    def environment(self):
        """For node: `require` finds the packages."""
        return dict(os.environ, NODE_PATH=str(self.dir / "node_modules"))


class Project(Package):
    """A program of the tests, built with the libraries that it names. A change of its sources gives another directory in the cache."""

    step_s_max = 900

    def __init__(self, source, *options):
        self.source, self.options = source, options
        digest = hashlib.sha256(repr(options).encode())
        for file in sorted(path for path in source.iterdir() if path.suffix in (".go", ".mod", ".java", ".xml")):
            digest.update(file.read_bytes())
        super().__init__(source.name, digest.hexdigest()[:12])


class Go(Project):
    """A Go module. The options are packages of its dependencies, whose tests are compiled to NAME.test beside its program."""

    def install(self):
        # Without debug information, the compiler and the linker need less time.
        flags = "-buildvcs=false", "-gcflags=all=-dwarf=false", "-ldflags=-w", "-o", f"{self.dir}/"
        self.run("go", "-C", self.source, "build", *flags, ".")
        if self.options:
            self.run("go", "-C", self.source, "test", "-c", "-vet=off", *flags, *self.options)


class Maven(Project):
    """Java sources, with the dependencies of their pom.xml. The options are its properties, as NAME=VALUE."""

    def install(self):
        self.run(
            "mvn",
            "--batch-mode",
            "--quiet",
            "--file",
            self.source / "pom.xml",
            *(f"-D{option}" for option in self.options),
            f"-DoutputDirectory={self.dir}",
            "enforcer:enforce",
            "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies",
        )
        self.run(
            "javac",
            "-parameters",
            "-Xlint:all,-path,-classfile",
            "-Werror",
            "-cp",
            self.class_path(),
            "-d",
            self.dir,
            *self.source.glob("*.java"),
        )

    def class_path(self):
        """The classes, the libraries, and the resources among the sources."""
        return f"{self.dir}:{self.dir}/*:{self.source}"
