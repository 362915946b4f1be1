"""How fast the members deliver large values to one client. Pure."""

from __future__ import annotations

from typing import Final

# A transfer that has an alternative gives a slow disk this long. Shorter delays are common on
# healthy machines.
PROOF_S: Final = 0.3
