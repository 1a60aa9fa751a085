"""The tools of an operator: the control endpoint, the web console and the inspector."""
