"""The status that a healthy node reports."""

from __future__ import annotations

from tiercluster.cluster.protocol.node_status import NodeStatus

WELL = NodeStatus(version=9, leader="n1", quorum=True, hears_quorum=True, voting=True, serving=True)
