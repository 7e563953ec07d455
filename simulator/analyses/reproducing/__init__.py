"""Say how to get a result again, for its HTML page.

Start with `question.py`, which records what a public function was asked. `recipe.py` turns that
into plan files and the command or call of `invocation.py`. `local_paths.py` keeps the user's
folders out of the page.
"""
