"""The control endpoint, through which another process inspects and repairs a service or node.

`endpoint` listens on a local socket next to the journal (`local_sockets`), and on an HTTP address
if one is configured. `handler` serves its requests, and `client` is the client that the command
line uses. Invariant: only the journal's owner and holders of the token can read or change anything.
"""
