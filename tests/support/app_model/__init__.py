"""The model test of `rewind.app`: a drawn application runs on a `MemoryCluster`, and must agree with a small model.

| file                            | job                                                              |
|---------------------------------|------------------------------------------------------------------|
| `plan`                          | what a seed draws: options and steps                             |
| `domain`                        | the events and rules that the application and the model share    |
| `model`                         | one context as the manual describes it; it imports no Rewind     |
| `classes`, `codecs`             | the application's drawn classes, and its conversions             |
| `processes`, `application`      | its stores, commands and workers                                 |
| `requests`                      | one command: sending it, and judging its answer                  |
| `command_steps`                 | the steps that execute commands                                  |
| `deletion_steps`, `other_steps` | those that remove data, and the rest                             |
| `checks`                        | the invariants of the store and of the workers                   |
| `run`, `search`                 | running a plan; finding and shrinking its failure                |
| `planted`                       | bugs that the test must find                                     |

tests/APP_MODEL.md says how to run it.
"""
