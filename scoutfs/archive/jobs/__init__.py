"""The archiver's jobs, which both the service and the commands run."""
