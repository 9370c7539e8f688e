"""B-trees and allocators on the metadata device.  Every block is verified before its contents are used."""
