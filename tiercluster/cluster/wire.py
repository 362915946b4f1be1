"""The former name of `protocol`, under which programs outside this repository send raw messages."""

import sys

from .protocol import codec, framing, messages

sys.modules[f"{__name__}.codec"] = codec
sys.modules[f"{__name__}.framing"] = framing
sys.modules[__name__] = messages
