"""The arrays of a result are joined only if that is necessary, or quicker."""

from __future__ import annotations

from unittest.mock import Mock

import numpy as np

from tiercluster import Client
from tiercluster.client.setup import api_of
from tiercluster.memoize.pickles.result_codec import api_for_results, draft_of
from tiercluster.values.envelopes import Large, Metadata


def test_an_array_goes_to_a_file_from_its_own_memory_and_to_an_entry_as_a_copy() -> None:
    array = np.arange(2**17, dtype=float)
    with Client("127.0.0.1:1") as client:
        api = api_for_results(api_of(client), Mock())
        encoded = draft_of(api.values, array, b"key").finish(b"")
        file, _ = api.build_entry(*encoded, Metadata(persist=True))
        assert isinstance(file, Large)
        assert file.may_be_entry
        assert any(np.shares_memory(array, np.frombuffer(view, "B")) for view in file.buffers)
        assert api.build_entry(*encoded, Metadata(persist=False)) == api_of(client).values.encode(
            array
        )
        assert isinstance(api.values.encode(array[:100])[0], bytes)
