"""The cache for LangChain, and the guide to language models. Its own suites are in `upstream`."""

import asyncio
import json
import threading
from datetime import date
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer

import pydantic
import pytest

from tests.harness.pages import asserting, left_to
from tests.harness.process import python_output
from tiercluster import Client
from tiercluster.errors import NotCached

pytestmark = pytest.mark.slow


class Trip(pydantic.BaseModel):
    day: date = pydantic.Field(alias="on")
    stops: tuple[str, ...] = ()


@pytest.fixture
def make(tiercluster_client):
    pytest.importorskip("langchain_core")
    from tiercluster.contrib.langchain import TierclusterCache

    return lambda nodes=tiercluster_client, **options: TierclusterCache(nodes, **options)


def response(**extra):
    from langchain_core.messages import AIMessage
    from langchain_core.outputs import ChatGeneration

    message = AIMessage(
        [{"type": "text", "text": "Lima"}],
        id="answer",
        tool_calls=[{"name": "find", "args": {"AIMessage": {"lc": 1}}, "id": "1"}],
        invalid_tool_calls=[{"name": "find", "args": "{", "id": "2", "error": None}],
        usage_metadata={"input_tokens": 1, "output_tokens": 2, "total_tokens": 3},
        additional_kwargs=extra,
    )
    return [ChatGeneration(message=message, generation_info={"finish_reason": "stop"})]


def test_tool_calls_usage_and_listed_structured_output_come_back(make):
    given = response(parsed=Trip(on=date(2026, 1, 2)))
    make(schemas=[Trip]).update("p", "m", given)
    assert make(schemas=[Trip]).lookup("p", "m") == given
    assert make(schemas=[Trip]).lookup("pm", "") is None
    assert make().lookup("p", "m") is None
    edited = pydantic.create_model("Trip", __base__=Trip, __module__=__name__, cost=(int, 0))
    assert make(schemas=[edited]).lookup("p", "m") is None


@pytest.mark.parametrize("odd", [Trip(on=date.min), (1, 2), {1: 2}, HTTPStatus.OK, "\ud800"])
def test_a_response_that_would_change_is_not_cached_and_is_reported_once(make, caplog, odd):
    cache = make()
    cache.update("p", "m", response())
    assert cache.lookup("p", "m")
    for _ in range(2):
        cache.update("p", "m", response(parsed=odd))
    assert cache.lookup("p", "m") is None
    assert caplog.text.count("was not cached") == 1


def test_clear_removes_only_its_own_entries(make, tiercluster_client):
    tiercluster_client.set("langchain:mine", 1)
    caches = make(name="a"), make(name="a:b")
    for cache in caches:
        cache.update("p", "m", response())
    caches[0].clear()
    assert [cache.lookup("p", "m") for cache in caches] == [None, response()]
    assert tiercluster_client.get("langchain:mine") == 1


class Bomb:
    def __reduce__(self):
        return pytest.fail, ("it was unpickled",)


@pytest.mark.parametrize(
    "value", [Bomb(), 1, [1], [{"ChatOpenAI": {}}], [{"Generation": 1}], [{"ChatGeneration": {}}]]
)
def test_a_hostile_entry_is_a_miss_whatever_the_clients_serializer(make, nodes, value):
    serializer = "pickle" if type(value) is Bomb else "json"
    with Client(nodes, namespace="hostile-answers", serializer=serializer, timeout=30) as client:
        (cache := make(client)).update("p", "m", response())
        (key,) = client.scan()
        client.set(key, value)
        assert cache.lookup("p", "m") is None


def test_a_model_shares_blocking_and_async_calls_and_can_do_without_the_cluster(make, nodes):
    from langchain_core.language_models import FakeListChatModel

    signed = make(nodes, hmac_key="s" * 16)
    for cache, second in ((signed, "a"), (make("127.0.0.1:1", timeout=0.1, on_error="miss"), "b")):
        model = FakeListChatModel(responses=["a", "b"], cache=cache)
        assert asyncio.run(model.ainvoke("p")).content == "a"
        assert model.invoke("p").content == second


def test_a_failed_write_does_not_cost_the_caller_its_response(make, caplog):
    cache = make("127.0.0.1:1", timeout=0.1)
    cache.update("p", "m", response())
    assert "not cached" in caplog.text
    cache.update("p", "m", response(unknown=object()))


class Provider(BaseHTTPRequestHandler):
    """A stand-in for OpenAI's chat completions."""

    def do_POST(self):
        self.server.asked.append(self.rfile.read(int(self.headers["Content-Length"])))
        message = {"role": "assistant", "content": '{"city": "Lima"}'}
        choice = {"index": 0, "finish_reason": "stop", "message": message}
        usage = {"prompt_tokens": 1, "completion_tokens": 2, "total_tokens": 3}
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"id": "1", "choices": [choice], "usage": usage}).encode())


def test_the_examples_of_the_page_ask_each_question_once(request, tiercluster_url, tmp_path):
    pytest.importorskip("langchain_openai")
    code = asserting("".join(left_to(request.node.name)))
    code = code.replace("local()", f"Client.from_url({tiercluster_url!r})")
    (script := tmp_path / "page.py").write_text(f"import sys; sys.stderr = sys.stdout\n{code}")
    with HTTPServer(("127.0.0.1", 0), Provider) as server:
        server.asked = []
        threading.Thread(target=server.serve_forever).start()
        env = {"OPENAI_BASE_URL": f"http://127.0.0.1:{server.server_port}", "NO_PROXY": "*"}
        try:
            outputs = []
            for key in ("sk-" + "a1b2" * 10, "sk-" + "c3d4" * 10):
                outputs.append(python_output(script, timeout_s=600, OPENAI_API_KEY=key, **env))
                assert len(server.asked) == 3
        finally:
            server.shutdown()
    assert outputs[0] == ""
    (warning,) = outputs[1].splitlines()
    assert "computed before a change to the secret OPENAI_API_KEY" in warning


def test_with_only_a_new_prompt_does_not_reach_the_model(make, monkeypatch):
    from langchain_core.language_models import FakeListChatModel

    model = FakeListChatModel(responses=["a", "b", "c"], cache=make())
    model.invoke("old")
    monkeypatch.setenv("TIERCLUSTER_CACHED", "only")
    assert model.invoke("old").content == "a"
    for ask in (model.invoke, lambda prompt: asyncio.run(model.ainvoke(prompt))):
        with pytest.raises(NotCached):
            ask("new")
    assert model.i == 1
