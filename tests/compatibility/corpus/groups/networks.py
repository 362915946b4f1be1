"""Neural networks: PyTorch, transformers."""

import tokenizers
import torch
from transformers import GPT2Config, GPT2Model, PreTrainedTokenizerFast

from tests.compatibility.corpus.cases import Case, normal

torch.manual_seed(0)
WORDS = tokenizers.Tokenizer(tokenizers.models.WordLevel({"-": 0, "tea": 1, "milk": 2}, "-"))
WORDS.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
TOKENIZER = PreTrainedTokenizerFast(tokenizer_object=WORDS, pad_token="-")
CONFIG = GPT2Config(vocab_size=3, n_embd=4, n_layer=1, n_head=1, n_positions=8, use_cache=False)
MODEL = GPT2Model(CONFIG).eval()


def tokenize(texts):
    return TOKENIZER(texts, padding=True, return_tensors="np")


@torch.inference_mode()
def embed(text):
    return MODEL(TOKENIZER(text, return_tensors="pt").input_ids).last_hidden_state[0, -1]


@torch.no_grad()
def forward(model, tokens):
    return model(tokens)


def train(features):
    model = torch.nn.utils.skip_init(torch.nn.Linear, 4, 1, bias=False, dtype=features.dtype)
    torch.nn.init.ones_(model.weight)
    model(features).square().mean().backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()
    return model


CASES = [
    Case(tokenize, lambda f, n: f(["tea", "milk " * (n + 2)]), lambda batch: batch.input_ids),
    Case(embed, lambda f, n: f("tea " + "milk " * n), lambda vector: vector.tolist()),
    Case(forward, lambda f, n: f(MODEL, torch.tensor([[2, n]])), lambda out: out[0].tolist()),
    Case(train, lambda f, n: f(torch.tensor(normal(n, 9, 4))), lambda net: net.weight.tolist()),
]
