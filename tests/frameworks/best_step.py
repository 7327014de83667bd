"""An elastic Trainer that keeps only its best checkpoint."""

from tests.frameworks.small_trainers import build

BEST = {"max_steps": 6, "save_steps": 2, "eval_strategy": "steps", "eval_steps": 2}
BEST |= {"load_best_model_at_end": True, "metric_for_best_model": "score", "save_total_limit": 1}


def train(peak=2):
    def score(_):
        return {"score": -abs(trainer.state.global_step - peak)}

    trainer = build(False, metrics=score, **BEST)
    trainer.train(True)
    return trainer
