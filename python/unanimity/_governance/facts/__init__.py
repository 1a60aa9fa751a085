"""The tables and graphs that accompany a memory's rows. `erase` uses them without a `Memory`."""
