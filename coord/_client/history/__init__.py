"""The history of locks and other recipes: replayed from the revisions of the store, followed, or recorded."""
