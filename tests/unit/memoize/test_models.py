"""A model of PyTorch counts by its weights and settings, as a global and as an argument."""

import pytest

from tests.harness.process import python_output
from tests.harness.projects import fill
from tiercluster.memoize.reach.reach import fingerprint

pytestmark = pytest.mark.slow
NET = """
    import torch
    from torch import nn
    from caches import RUNS, cache

    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            attention = nn.TransformerEncoderLayer(2, 1, 2)
            layers = nn.Linear(2, 2), nn.BatchNorm1d(2), attention, nn.LSTM(2, 2)
            self.layers = nn.Sequential(*layers)

        def forward(self, x):
            return self.layers(x)[0] + $offset

    torch.manual_seed(0)
    model = Net().eval()

    @cache.cached
    def f(x):
        RUNS.append(x)
        return $name(torch.ones(3, 2)).detach()
"""
MINI = "sentence-transformers/all-MiniLM-L6-v2"


@pytest.mark.parametrize("name", ["model", "x"])
def test_a_module_hits_until_it_changes(project, caplog, name):
    pytest.importorskip("torch")

    def runs(app):
        app.RUNS.clear()
        given = app.model if name == "x" else 0
        assert app.f(given).equal(app.f(given))
        return len(app.RUNS)

    assert [runs(project.load(NET, name=name, offset=1)) for _ in range(2)] == [1, 0]
    app = project.load(NET, name=name, offset=2)
    assert runs(app) == 1
    linear, norm, *_ = app.model.layers
    for change in (
        lambda: linear.weight.data.add_(1),
        lambda: norm.running_mean.add_(1),
        lambda: setattr(norm, "eps", 0.1),
        lambda: linear.register_forward_hook(lambda module, given, result: -result),
        linear.train,
    ):
        change()
        assert runs(app) == 1
    assert not caplog.messages


def test_a_sentence_transformer_keeps_its_key_after_use_and_in_another_process(project, caplog):
    program = """
        from sentence_transformers import SentenceTransformer
        from caches import RUNS, cache

        model = SentenceTransformer("$name")

        @cache.cached
        def f(text):
            RUNS.append(text)
            return model.encode(text, prompt="a", convert_to_tensor=True)
    """
    other_process = """
        from sentence_transformers import SentenceTransformer
        from $module import fingerprint

        print(fingerprint(SentenceTransformer("$name")))
    """
    pytest.importorskip("sentence_transformers")
    app = project.load(program, name=MINI)
    caplog.clear()
    key = fingerprint(model := app.model)
    model.similarity(app.f("tea"), app.f("tea"))
    assert (app.RUNS, caplog.messages) == (["tea"], [])

    code = fill(other_process, module=fingerprint.__module__, name=MINI)
    assert fingerprint(model) == key == python_output("-c", code, timeout_s=600).strip()

    keys = [app.f.key_for("tea")]
    for change in (
        lambda: next(model.parameters()).data[-1].add_(1),
        lambda: setattr(model, "max_seq_length", 8),
        lambda: model.tokenizer.add_tokens(["oolong"]),
        model.train,
    ):
        change()
        keys.append(app.f.key_for("tea"))
    assert len(set(keys)) == len(keys)


@pytest.mark.parametrize("call", ["layer(ONES)", "x(ONES)", "ONES @ weight"])
def test_a_result_from_under_no_grad_or_autocast_is_no_hit_outside(project, call):
    program = """
        import torch
        from caches import RUNS, cache

        ONES = torch.ones(2, 2)
        layer = torch.nn.Linear(2, 2)
        weight = layer.weight

        @cache.cached
        def f(x):
            RUNS.append(x)
            return $call
    """
    torch = pytest.importorskip("torch")
    app = project.load(program, call=call)
    given = app.layer if call[0] == "x" else 0
    with torch.no_grad():
        with torch.autocast("cpu"):
            assert app.f(given).dtype is torch.bfloat16
        assert app.f(given).dtype is app.f(given).dtype is torch.float32
    assert len(app.RUNS) == 2
    assert app.f(given).requires_grad


def test_a_layer_is_checked_in_few_steps():
    pytest.importorskip("torch")
    # In this process, the count would include the threads and finalizers of earlier tests.
    program = """if True:
        import cProfile
        from torch import nn
        from tiercluster.memoize.reach.reach import fingerprint

        fingerprint(model := nn.Sequential(*(nn.Linear(2, 2) for _ in range(30))))
        with cProfile.Profile() as profile:
            fingerprint(model)
        print(sum(entry.callcount for entry in profile.getstats()) / len(model))
    """
    assert 0 < float(python_output("-c", program, timeout_s=600)) < 450
