"""PyJWT, which verifies signed tokens."""

from frame import IssuerTest, Pypi

PYJWT = Pypi("PyJWT[crypto]==2.16.0")
VERIFY = """
import sys, jwt
keys = jwt.PyJWKClient(sys.argv[1] + "/jwks.json")
for line in sys.stdin:
    try:
        key = keys.get_signing_key_from_jwt(line.strip())
        claims = jwt.decode(line.strip(), key, algorithms=["RS256"], audience="orders", issuer=sys.argv[1])
        print("ok", claims["sub"], flush=True)
    except jwt.PyJWTError as error:
        print(repr(error), flush=True)
"""


class PyJwt(IssuerTest):
    packages = (PYJWT,)

    def test_tokens_are_verified_across_a_key_rotation(self):
        self.check_rotation(self.verifier(PYJWT.program(), "-c", VERIFY, self.issuer))
