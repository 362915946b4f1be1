"""The programs, which of their steps fail here and why, and the table that says so."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from .languages import NODE, PHP, PYTHON, RUBY, Language

WORKS, WORKS_EXCEPT, DOES_NOT_WORK = VERDICTS = ("works", "works except", "does not work")


@dataclass(frozen=True, slots=True)
class Program:
    """``fails``: the steps that fail, each with its reason. ``is_usable``: whether any passes."""

    name: str
    title: str
    language: Language
    fails: Mapping[str, str] = field(default_factory=dict)
    is_usable: bool = True

    @property
    def path(self) -> Path:
        return self.language.folder / f"with_{self.name.replace('-', '_')}{self.language.suffix}"

    @property
    def verdict(self) -> str:
        if not self.fails:
            return WORKS
        return WORKS_EXCEPT if self.is_usable else DOES_NOT_WORK

    def as_seen(self, steps: Mapping[str, str | None]) -> Program:
        """This program with the outcome of a run: each step's error, or None if it passed."""
        fails = {
            step: self.fails.get(step, f"UNEXPECTED: {error}")
            for step, error in steps.items()
            if error is not None
        }
        return replace(self, fails=fails, is_usable=len(fails) < len(steps))


LISTS_KEYS = "its script calls `KEYS`"
PROGRAMS = (
    Program("aiocache", "aiocache 0.12", PYTHON),
    Program("django", "Django 5.2, `RedisCache`", PYTHON),
    Program("django-redis", "django-redis 7.0", PYTHON),
    Program("dogpile-cache", "dogpile.cache 1.5", PYTHON),
    Program("flask-caching", "Flask-Caching 2.5", PYTHON),
    Program("flask-session", "Flask-Session 0.8", PYTHON),
    Program("litellm", "LiteLLM 1.114, cache", PYTHON),
    Program("redis-py", "redis-py 8.2", PYTHON),
    Program("cache-manager", "cache-manager 7.2", NODE),
    Program("connect-redis", "connect-redis 9.0", NODE),
    Program("connect-redis-7", "connect-redis 7.1", NODE),
    Program("express-rate-limit", "express-rate-limit 8.7, rate-limit-redis 6.0", NODE),
    Program("keyv", "keyv 5.6", NODE),
    Program("node-redis", "node-redis 4.7", NODE),
    Program("rate-limiter-flexible", "rate-limiter-flexible 11.7", NODE),
    Program("php-sessions", "sessions, phpredis 5.3", PHP),
    Program("rack-attack", "Rack::Attack 6.6", RUBY),
    Program("rails", "Rails 6.1, `RedisCacheStore`", RUBY),
    Program(
        "cashews",
        "cashews 7.6",
        PYTHON,
        {
            "delete_tags": "needs sets; **old values stay**, with only a log line",
            "slice_rate_limit": "needs sorted sets; **it never limits**, with only a log line",
        },
    ),
    Program("fastapi-cache2", "fastapi-cache2 0.2", PYTHON, {"clear": LISTS_KEYS}),
    Program(
        "flask-limiter",
        "Flask-Limiter 4.1",
        PYTHON,
        {"moving-window": "needs lists", "reset": LISTS_KEYS},
    ),
    Program(
        "langchain",
        "LangChain community 0.4",
        PYTHON,
        {
            "RedisStore from a URL": "it takes the nodes for Redis Cluster; "
            "pass `client=`, or set [`redis_cluster_enabled = false`](#choosing-a-node)",
            "RedisCache": "needs hashes; **it never hits**, with only a log line",
        },
    ),
    Program(
        "redlock",
        "redlock 5.0 beta",
        NODE,
        {"several resources without a hash tag": "a script's keys must be in one slot"},
    ),
    Program("laravel", "Laravel 8, cache", PHP, {"tags": "needs sets"}),
    Program(
        "symfony",
        "Symfony 5.4, Cache and Lock",
        PHP,
        {
            "RedisTagAwareAdapter": "needs sets; **it never hits**, and raises no error",
            "Lock": "needs sorted sets",
        },
    ),
    Program("celery", "Celery 5.7", PYTHON, {"results": "needs pub/sub"}, is_usable=False),
    Program(
        "django-cacheops",
        "django-cacheops 7.2",
        PYTHON,
        {"cached queries": "needs sets, and scripts on undeclared keys; even `save()` raises"},
        is_usable=False,
    ),
    Program(
        "requests-cache",
        "requests-cache 1.4",
        PYTHON,
        {"cached requests": "needs hashes"},
        is_usable=False,
    ),
)


def totals(programs: Sequence[Program]) -> str:
    counts = Counter(program.verdict for program in programs)
    return (
        f"{counts[WORKS]} work, {counts[WORKS_EXCEPT]} work except for some features, "
        f"and {counts[DOES_NOT_WORK]} do not work"
    )


def table(programs: Sequence[Program]) -> str:
    """In Markdown, with the totals above it."""
    lines = [
        f"Of {len(programs)} programs, {totals(programs)}.",
        "",
        "| program | language | result | what fails, and why |",
        "| --- | --- | --- | --- |",
    ]
    for program in sorted(programs, key=lambda program: VERDICTS.index(program.verdict)):
        why = "<br>".join(f"*{step}*: {reason}" for step, reason in program.fails.items())
        lines.append(f"| {program.title} | {program.language.name} | {program.verdict} | {why} |")
    return "\n".join(lines)
