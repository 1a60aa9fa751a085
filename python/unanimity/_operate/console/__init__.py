"""The web console: pages that show a journal, a service or a node, with buttons for repairs.

`markup` builds HTML and escapes all text. `frame` has the layout and the style, and `script` has
the only script. `console` routes the requests. Invariants: a page loads nothing from other servers
and works without the script; its cost does not grow with the journal.
"""
