"""Times every feature through each interface, at two sizes, next to its plain equivalent."""
