"""`service.protect`: undoes the writes that an application makes with its own clients.

`block` saves the parts, `restoring` writes them back, and `recovery` finds the blocks of dead
processes. `storage` has their files. `kinds`, `files`, `rows` and `points` read the stores.
"""
