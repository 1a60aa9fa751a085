"""What an application declares, and what its workflow code calls: steps, queues, children."""
