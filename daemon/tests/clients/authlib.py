"""Authlib, which gets tokens, and its library joserfc, which verifies them with keys that were fetched once."""

from frame import IssuerTest, Pypi

AUTHLIB = Pypi("Authlib==1.10.0", "joserfc==1.8.0", "requests==2.34.2")
GET = """
import os, sys
from authlib.integrations.requests_client import OAuth2Session
client = OAuth2Session("web", os.environ["SECRET"], scope="read")
token = client.fetch_token(sys.argv[1] + "/token", grant_type="client_credentials")
print(token["token_type"], token["scope"], token["expires_in"])
"""
VERIFY = """
import sys, requests
from joserfc import jwt
from joserfc.errors import JoseError
from joserfc.jwk import KeySet
keys = KeySet.import_key_set(requests.get(sys.argv[1] + "/jwks.json").json())
rules = jwt.JWTClaimsRegistry(iss={"essential": True, "value": sys.argv[1]}, aud={"essential": True, "value": "orders"})
for line in sys.stdin:
    try:
        token = jwt.decode(line.strip(), keys)
        rules.validate(token.claims)
        print("ok", token.claims["sub"], flush=True)
    except JoseError as error:
        print(repr(error), flush=True)
"""


class Authlib(IssuerTest):
    packages = (AUTHLIB,)

    def test_a_client_gets_a_token(self):
        said = self.output(AUTHLIB.program(), "-c", GET, self.issuer, env={"SECRET": self.secret})
        self.assertEqual(said, "Bearer read 900\n")

    def test_tokens_are_verified_across_a_key_rotation(self):
        self.check_rotation(self.verifier(AUTHLIB.program(), "-c", VERIFY, self.issuer))
