"""Apache with mod_oauth2, which lets clients with a signed token in."""

import os
import subprocess
import urllib.error
import urllib.request

from frame import Debian, IssuerTest, until
from frame.cluster import own_port

# Includes the libraries that a host without Apache may lack.
APACHE = Debian(
    "bookworm",
    "apache2-bin",
    "libapache2-mod-oauth2",
    "liboauth2-0",
    "liboauth2-apache0",
    "libapr1",
    "libaprutil1",
    "libcjose0",
    "libjansson4",
    "libmemcached11",
    "libhiredis0.14",
    "libhashkit2",
)
CONFIG = """
ServerName localhost
Listen {address}
PidFile {dir}/apache.pid
ErrorLog {dir}/apache.log
DocumentRoot {dir}/root
LoadModule mpm_event_module {modules}/mod_mpm_event.so
LoadModule authn_core_module {modules}/mod_authn_core.so
LoadModule authz_core_module {modules}/mod_authz_core.so
LoadModule authz_user_module {modules}/mod_authz_user.so
LoadModule oauth2_module {modules}/mod_oauth2.so
{user}
<Location "/">
  AuthType oauth2
  OAuth2TokenVerify jwks_uri {issuer}/jwks.json
  Require valid-user
</Location>
"""


class ModOauth2(IssuerTest):
    packages = (APACHE,)

    def test_tokens_are_verified_across_a_key_rotation(self):
        address = f"127.0.0.1:{own_port()}"
        (self.scratch / "root").mkdir()
        (self.scratch / "root/index.html").write_text("in")
        user = "User nobody\nGroup nogroup" if os.geteuid() == 0 else ""
        modules = APACHE.dir / "usr/lib/apache2/modules"
        values = {"address": address, "dir": self.scratch, "issuer": self.issuer, "modules": modules}
        (self.scratch / "apache.conf").write_text(CONFIG.replace("{user}", user).format(**values))
        self.scratch.chmod(0o755)
        process = subprocess.Popen(
            [APACHE.program("apache2"), "-DFOREGROUND", "-f", self.scratch / "apache.conf"],
            env=APACHE.environment(),
            stdin=subprocess.DEVNULL,
        )
        self.addCleanup(process.wait)
        self.addCleanup(process.terminate)

        def status(token):
            request = urllib.request.Request(f"http://{address}/index.html", headers={"Authorization": f"Bearer {token}"})
            try:
                with urllib.request.urlopen(request, timeout=10) as answer:
                    return answer.status
            except urllib.error.HTTPError as error:
                return error.code

        until("Apache answers", lambda: status("none") == 401)
        self.check_rotation(lambda token: status(token) == 200)
