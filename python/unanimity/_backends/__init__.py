"""The replaceable backends of a service: lock managers, event buses and consensus."""
