"""The three gates: `./dev test`, `./dev release` and `./dev weekly`.

Every test belongs to exactly one stage, and `stages.py` lists the stages of each gate.
`__main__.py` runs each stage in a pytest process of its own. There `plugin.py` selects the stage's
tests, and writes their results to the journal (`journal.py`).

`style.py` and `layout.py` belong to `./dev check`. The other scripts each say how to run them.
"""
