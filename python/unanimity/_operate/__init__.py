"""The tools of an operator: the control endpoint, and on top of it the console and the inspector."""
