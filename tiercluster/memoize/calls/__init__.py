"""What a call does: look the result up, or run the function and store it.

A key is *claimed* before its result is computed, and an invalidation meanwhile ends the claim, so
that the outdated result is not stored. An *item result* is one item's part of a batched function's
result: an element of a list, or a row of an array or a table.

cached_calls    a call of a decorated function; start here
decoration      which class implements a decorated function
key_steps       the steps of deriving a key that may wait
computing       the lock under which a single call runs, and the `outcomes` that it can have
call_loader     the run of the function after a single call has missed
options         the keyword arguments of the decorators
batches         a call of a function that takes a list, with `batch_arguments` and `item_results`
neighbours      the item results that the other items of their batch may have shaped
overlap         computing one batch while a node stores the one before
runs            one run of the function, and the checks after it
plugins         the code that a run loads by a computed name, or that a library finds
outside_key     the user's functions that a run has executed, although its key lacks them
overwritten_outputs  the warning about a file that all calls write
results         encoding the results of a run, which `result_writer` stores, even after an outage
claims          keeping a result from being stored if it was invalidated after its run began
inheritance     what a result takes over from the cached results that its run has used
draws           what a run has done to the global random generators
single_flight   computing a missing value once while other callers wait
get_or_set      a call with a key of the user's, and no decorator
variants        several results of one call, for colleagues and branches that differ
history         the revisions that a function has had, and the changes that users have kept
announcements   the warning, or the error, that a change sets costly results aside
former_names    the names under which a script has stored results before
bypassing       running uncached where the checks cost more than a run, as `payoff` decides
explanations    why a call misses
previews        the arguments of a call, as listings show them
autoreload      following the reloads of IPython
"""
