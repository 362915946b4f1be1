"""fsspec's tests for any file system, run on ours over a local folder. Copied into its source."""

import os

import pytest
from fsspec.implementations.local import LocalFileSystem
from fsspec.tests import abstract

from tiercluster.contrib import fsspec as adapter

adapter.RECENT_S = 0.0  # else none of their files would be old enough to be cached


class Fixtures(abstract.AbstractFixtures):
    @pytest.fixture
    def fs(self):
        target = LocalFileSystem(auto_mkdir=True)
        return adapter.TierclusterFileSystem(target, nodes=os.environ["TIERCLUSTER_CLUSTER"])

    @pytest.fixture
    def fs_path(self, tmpdir):
        return str(tmpdir)


class TestCopy(abstract.AbstractCopyTests, Fixtures):
    pass


class TestGet(abstract.AbstractGetTests, Fixtures):
    pass


class TestPut(abstract.AbstractPutTests, Fixtures):
    pass


class TestPipe(abstract.AbstractPipeTests, Fixtures):
    pass


class TestOpen(abstract.AbstractOpenTests, Fixtures):
    pass
