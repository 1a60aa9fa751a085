"""The tools of an operator: the control endpoint, and the web console on top of it."""
