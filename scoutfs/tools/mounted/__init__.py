"""Commands that send requests to a mount, as the original does by ioctl."""
