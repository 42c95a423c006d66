"""The controller and the agents in the pods that `keepstep submit kubernetes` creates."""
