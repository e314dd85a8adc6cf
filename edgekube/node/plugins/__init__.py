"""CSI drivers and device plug-ins. All but `manager` is loaded when the first one shows up."""
