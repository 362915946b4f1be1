"""Puts the names of namespaces into the events about their quotas, for the dashboard."""

from __future__ import annotations

from dataclasses import replace

from tiercluster.node.monitoring.node_view import NodeView
from tiercluster.tiermap.machine import NAMESPACE_ID, namespace_id
from tiercluster.values.labels import label_of


def with_namespace_names(view: NodeView) -> NodeView:
    """Return the view, with a name in place of each `namespace_id` in its events.

    An id stays if its namespace has no quota any more, and this node has no statistics about it.
    """
    namespaces = {namespace for namespace, _ in view.map.quotas}
    if view.stats and view.stats.usage:
        usages = view.stats.usage.held + view.stats.usage.read
        namespaces |= {usage.namespace for usage in usages if usage.namespace is not None}
    namespace_by_id = {namespace_id(view.map, namespace): namespace for namespace in namespaces}

    events = []
    for event in view.events:
        facts = dict(event.evidence)
        namespace = namespace_by_id.get(str(facts.pop(NAMESPACE_ID, None)))
        if namespace is None:
            events.append(event)
        else:
            evidence = (("namespace", label_of(namespace)), *facts.items())
            events.append(replace(event, evidence=evidence))
    return replace(view, events=tuple(events))
