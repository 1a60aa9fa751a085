"""`service.protect`: undoes the writes that an application makes with its own clients.

`block` saves the parts, `restoring` writes them back if `evidence` allows it, and `recovery` finds
the blocks of dead processes. `storage` has their files. `kinds`, `files`, `rows` and `points` read
the stores. `gate` keeps other work away from the parts, by the `scopes` in its `entries` and on
its `board`, and `outbox` connects it to the engine. `membership` says which work is a block's own,
`activity` guesses what is waiting for it, and `ledger` makes it share the block's fate.
"""
