"""Generated programs that use locks and jobs on a real node, checked against a model."""
