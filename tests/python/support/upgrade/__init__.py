"""Programs that run under earlier releases too, and the processes that start them."""
