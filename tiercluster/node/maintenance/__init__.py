"""Planned work: drains, clean stops, and restarts with the data on disk.

- A *drain* moves a tier's entries elsewhere, and then *closes* the tier.
- A stop first *freezes* the store: from then on no entry changes, and none is given up.
- The *index* locates the entries on disk. A clean stop saves it with a marker, which names the
  incarnation and the generation that the index belongs to.
- The *header* is the start of an index, and says which slots the node held under which map. Each
  commit of the ledger saves one too, for recovery after a crash.
- The *missed changes* are those that the ledger had not received when the node stopped.
"""
