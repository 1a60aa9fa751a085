"""The building blocks of pages: escaping, layout, forms and charts."""
