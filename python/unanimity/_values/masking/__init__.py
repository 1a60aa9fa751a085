"""Hides credentials in what is displayed. It never changes what a program reads."""
