"""Job queues, with retries and delayed jobs."""
