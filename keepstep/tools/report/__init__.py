"""`keepstep report`: run statistics, the HTML report and incident traces."""
