"""All planted bugs by name, in the order of the modules that hold them."""

from planted import (
    appends,
    clients,
    connections,
    consensus,
    consumers,
    disasters,
    durability,
    erased_fields,
    groups,
    health,
    identities,
    indexes,
    limits,
    marks,
    ordering,
    places,
    reads,
    reverts,
    short_forms,
    tags,
)
from planted.plant import Plant

MODULES = (
    durability,
    consensus,
    reads,
    short_forms,
    appends,
    indexes,
    clients,
    consumers,
    groups,
    identities,
    reverts,
    places,
    limits,
    marks,
    health,
    connections,
    ordering,
    disasters,
    tags,
    erased_fields,
)
PLANTS: dict[str, Plant] = {plant.name: plant for module in MODULES for plant in module.PLANTS}
