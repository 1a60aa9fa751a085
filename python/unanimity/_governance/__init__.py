"""Control over stored data: where it came from, who reviews it, and how it is checked or erased."""
