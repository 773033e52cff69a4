"""Programs that accept signed tokens of a tenant: unmodified, with the caches that they have by default."""

import base64
import json
import subprocess
import urllib.parse
import urllib.request

from .test import ClientTest


def key_of(token):
    """The name of the key that signed a token."""
    head = token.split(".")[0]
    return json.loads(base64.urlsafe_b64decode(head + "=" * (-len(head) % 4)))["kid"]


class IssuerTest(ClientTest):
    """A tenant `acme` with a client `web`, whose tokens are for `orders`."""

    access = ()

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.issuer = f"{cls.node.url}/t/acme"
        cls.cluster.konsulctl("tenant", "create", "acme", "--issuer", cls.issuer)
        cls.secret = cls.cluster.konsulctl("client", "create", "web", "--tenant=acme", "--audience=orders", "--scope=read")

    def signed(self):
        """A new token."""
        form = {"grant_type": "client_credentials", "client_id": "web", "client_secret": self.secret}
        with urllib.request.urlopen(f"{self.issuer}/token", urllib.parse.urlencode(form).encode(), timeout=10) as answer:
            return json.load(answer)["access_token"]

    def check_rotation(self, accepts):
        """`accepts` says whether the program accepts a token, before, during and after a rotation."""
        old = self.signed()
        self.assertTrue(accepts(old), "before a rotation")
        self.assertFalse(accepts(old[:-8] + "AAAAAAAA"), "a changed token")
        self.cluster.konsulctl("tenant", "rotate", "acme")
        new = self.signed()
        self.assertNotEqual(key_of(old), key_of(new))
        self.assertTrue(accepts(new), "signed with the next key")
        self.assertTrue(accepts(old), "signed before the rotation")

    def verifier(self, *command, **options):
        """A program that lives on and answers each token, a line, with a line; `ok` if it accepts it. Returns how to ask it."""
        process = subprocess.Popen([str(word) for word in command], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **options)
        self.addCleanup(process.stdout.close)
        self.addCleanup(process.wait)
        self.addCleanup(process.stdin.close)

        def accepts(token):
            print(token, file=process.stdin, flush=True)
            said = process.stdout.readline().strip()
            self.assertTrue(said, "the verifier has ended")
            return said == "ok web"

        return accepts
