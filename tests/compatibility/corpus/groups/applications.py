"""Services and settings: OpenAI, Requests, Beautiful Soup, Jinja, OmegaConf, plain classes."""

import argparse
import os

import attrs
import bs4
import jinja2
import omegaconf
import openai
import requests
import tenacity

from tests.compatibility.corpus.cases import SERVICE, Case, normal

URL = os.environ[SERVICE]
ASSISTANT = openai.OpenAI(base_url=URL, api_key="unused")
SESSION = requests.Session()
LETTER = jinja2.Template("Dear {{ name }},")


@attrs.frozen
class Window:
    start: int
    end: int


class Vocabulary:
    def __init__(self, text):
        self.numbers = {word: number for number, word in enumerate(text.split())}

    def encode(self, text):
        return [self.numbers[word] for word in text.split()]


def complete(question):
    messages = [{"role": "user", "content": question}]
    return ASSISTANT.chat.completions.create(model="any", messages=messages)


def answer(assistant, question):
    messages = [{"role": "user", "content": question}]
    return assistant.chat.completions.create(model="any", messages=messages).choices[0].message


@tenacity.retry(stop=tenacity.stop_after_attempt(3))
def fetch_json(path):
    return requests.get(f"{URL}/{path}", timeout=60).json()


def fetch(path):
    return SESSION.get(f"{URL}/{path}", timeout=60)


def headings(page):
    return [heading.string for heading in bs4.BeautifulSoup(page, "html.parser").find_all("h1")]


def address(name):
    return LETTER.render(name=name)


def simulate(config):
    return normal(config.run.seed, 3)


def sample(options):
    return normal(options.seed, options.count)


def widen(window):
    return attrs.evolve(window, end=window.end + 1)


def learn_words(text):
    return Vocabulary(text)


CASES = [
    Case(complete, lambda f, n: f(f"what is {n}?"), lambda response: response.to_dict()),
    Case(
        answer,
        lambda f, n: f(openai.OpenAI(base_url=URL, api_key="unused"), f"what is {n}?"),
        lambda message: message.content,
    ),
    Case(fetch_json, lambda f, n: f(n)),
    Case(fetch, lambda f, n: f(n), lambda response: (response.status_code, response.json())),
    Case(headings, lambda f, n: f(f"<h1>Part {n}</h1>")),
    Case(address, lambda f, n: f(f"reader {n}")),
    Case(simulate, lambda f, n: f(omegaconf.OmegaConf.create({"n": n, "run": {"seed": "${n}"}}))),
    Case(sample, lambda f, n: f(argparse.Namespace(seed=n, count=3))),
    Case(widen, lambda f, n: f(Window(0, n)), attrs.astuple),
    Case(learn_words, lambda f, n: f("tea " * n + "milk"), lambda words: words.encode("milk")),
    Case(Vocabulary.encode, lambda f, n: f(Vocabulary("tea " * n + "milk"), "milk")),
]
