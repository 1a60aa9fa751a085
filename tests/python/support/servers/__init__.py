"""Real servers on loopback ports, and the clients and stores that use them."""
