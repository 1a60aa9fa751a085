"""The store and the checkpointer behind `contrib.langgraph`."""
