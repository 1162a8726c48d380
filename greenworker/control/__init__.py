"""Remote control: the commands, and the mailbox that receives them."""
