"""Shows what has changed since a function's results were stored, and whether they can be kept.

Three terms are used throughout:

revision  a function's code and the versions of its libraries, as some process has used them
base      where the old code is: a commit, or the last run in this checkout
change    the step from a revision at a base to the present one. A user may *keep* it.

    a run ------> describe its revision --> the hashes go to the cache, the text stays here
    `outdated` -> find the base --> check the stored results --> diff, refusals --> a command

review     compares one function with its base; start here
bases      finds the base, among `commits`, `last_runs` and the `working_copy`
revisions  describes the revision of a call
sources    reads the definitions behind a call, in which `literals` tells values from constants
repeated_calls  the call without arguments that stands for the stored ones
results    checks stored results as a hit would
refusals   why a change cannot be kept, including what `reads` finds
moves      the name that a function had at its base
diffs      the definitions that differ
wording    the text that users see above a `keep` command

See docs/design/keys.md#keeping-results.
"""
