"""Reads annotations and signatures, and checks or converts values by them."""
