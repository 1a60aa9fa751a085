"""The stores of `unanimity demo`."""
