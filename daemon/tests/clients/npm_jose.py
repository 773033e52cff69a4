"""The packages `jose`, which verifies signed tokens, and `openid-client`, which gets them, of npm."""

import os
import pathlib

from frame import IssuerTest, Npm

PACKAGES = Npm("jose@6.3.3", "openid-client@6.9.1")


class NpmJose(IssuerTest):
    packages = (PACKAGES,)

    def script(self, mode):
        """The command for node. Modules are found beside the program."""
        modules = self.scratch / "node_modules"
        if not modules.exists():
            modules.symlink_to(PACKAGES.dir / "node_modules")
        program = self.scratch / "npm_jose.mjs"
        program.write_text(pathlib.Path(__file__).with_suffix(".mjs").read_text())
        return "node", program, mode, self.issuer

    def test_a_client_gets_a_token(self):
        environment = dict(os.environ, SECRET=self.secret)
        self.assertEqual(self.output(*self.script("get"), env=environment), "bearer read\n")

    def test_tokens_are_verified_across_a_key_rotation(self):
        self.check_rotation(self.verifier(*self.script("verify")))
