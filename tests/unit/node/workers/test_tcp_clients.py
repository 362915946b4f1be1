"""Which plain TCP connections a node hangs up on."""

from __future__ import annotations

import socket
from collections import Counter
from contextlib import closing
from unittest.mock import Mock

import pytest

from tiercluster.node.output import Output
from tiercluster.node.workers.tcp import SLOW_S, TcpClients


@pytest.mark.parametrize("is_known", [True, False])
def test_answers_do_not_extend_the_time_to_authenticate(is_known: bool) -> None:
    greet = Mock(
        return_value=Mock(is_known=is_known, output=Output(), take_output=lambda: b"-NOAUTH\r\n")
    )
    with (
        closing(TcpClients("redis", Mock(), 1, greet, Counter())) as clients,
        socket.create_connection(("127.0.0.1", clients.listen("127.0.0.1:1", 0))),
    ):
        while not clients:
            clients.turn({clients: 1}, 0.0)
        assert greet.call_args.args[0].send(SLOW_S - 1)
        clients.turn({}, SLOW_S + 1)
        assert len(clients) == is_known
